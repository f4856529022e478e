//! Builds the container image as a tar archive of an OCI image layout, without a container engine.
//!
//! The image replaces etcd's, so it has `etcd`, `etcdctl` and `etcdutl` in `/usr/local/bin` and runs as root.
//! All programs are static, and there is no base image. The first layer holds the files that rarely change,
//! so that an upgrade usually downloads only the second, which holds Kontiki.
//!
//! The format is defined in <https://github.com/opencontainers/image-spec>.

use std::io;
use std::path::Path;

use serde_json::{Value, json};

use super::archive::{FileTree, gzip, sha256};
use super::program::{Arch, Program};
use super::{Commit, Error, NamedFile, read, read_dir, run_step};
use crate::root;
use crate::step::Step;

const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";
const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG_TYPE: &str = "application/vnd.oci.image.config.v1+json";
const LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar+gzip";

/// The public certificate authorities of Debian and Ubuntu. The bundle in `/etc/ssl` is not used, because it
/// also contains the private authorities that the build host trusts.
const CERTIFICATE_DIR: &str = "/usr/share/ca-certificates/mozilla";

/// Returns the bundle of certificate authorities with which backups verify an S3 server.
pub(super) fn certificates() -> Result<Vec<u8>, Error> {
    let dir = Path::new(CERTIFICATE_DIR);
    if !dir.exists() {
        let remedy = "apt-get install ca-certificates".to_owned();
        return Err(Error::Missing { what: CERTIFICATE_DIR.to_owned(), remedy });
    }
    Ok(read_dir(dir)?.iter().flat_map(|(_, pem)| [pem.trim_ascii_end(), b"\n"].concat()).collect())
}

/// Builds etcd's own `etcdctl` and `etcdutl` for `arch`, unless that has been done before.
pub(super) fn etcd_tools(arch: Arch) -> Result<Vec<NamedFile>, Error> {
    let name = format!("tools-{}", arch.name());
    run_step(&Step::new("bash", ["tests/borrowed/get-etcd.sh", &name]))?;
    let dir = root().join("tests/borrowed/bin").join(name);
    ["etcdctl", "etcdutl"].iter().map(|&tool| Ok((tool.to_owned(), read(dir.join(tool))?))).collect()
}

/// Returns one archive with an image for each of `programs`, all under one tag. `tools` has the result of
/// [`etcd_tools`] for each program.
pub(super) fn archive(
    programs: &[Program],
    tools: Vec<Vec<NamedFile>>,
    certificates: &[u8],
    commit: &Commit,
) -> Result<NamedFile, Error> {
    let mut layout = Layout::default();
    let mut manifests = Vec::new();
    for (program, tools) in programs.iter().zip(tools) {
        // The first layer has a constant time, so that its digest does not change with the commit.
        let layers =
            [base_layer(tools, certificates).to_tar(0)?, server_layer(program)?.to_tar(commit.time)?];
        manifests.push(layout.add_image(program, &layers, commit)?);
    }
    let tag = programs[0].versions.image_tag();
    let index = |manifests| json!({ "schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": manifests });
    let mut tagged = layout.add_json(INDEX_TYPE, &index(manifests));
    tagged["annotations"] = json!({ "org.opencontainers.image.ref.name": tag });
    layout.files.add_file("index.json", index(vec![tagged]).to_string());
    layout.files.add_file("oci-layout", json!({ "imageLayoutVersion": "1.0.0" }).to_string());
    Ok((format!("kontiki-{}-oci.tar", programs[0].versions.kontiki), layout.files.to_tar(commit.time)?))
}

fn base_layer(tools: Vec<NamedFile>, certificates: &[u8]) -> FileTree {
    let mut tree = FileTree::default();
    for (name, binary) in tools {
        tree.add_executable(format!("usr/local/bin/{name}"), binary);
    }
    tree.add_file("etc/ssl/certs/ca-certificates.crt", certificates);
    tree.add_file(
        "etc/passwd",
        "root:x:0:0::/root:/sbin/nologin\nnonroot:x:65532:65532::/tmp:/sbin/nologin\n",
    );
    tree.add_file("etc/group", "root:x:0:\nnonroot:x:65532:\n");
    tree.add_dir("root", 0o700);
    tree.add_dir("tmp", 0o1777);
    tree.add_dir("var/lib/etcd", 0o755);
    tree
}

fn server_layer(program: &Program) -> Result<FileTree, Error> {
    let mut tree = FileTree::default();
    tree.add_executable("usr/local/bin/kontiki", program.binary.clone());
    tree.add_symlink("usr/local/bin/etcd", "kontiki");
    tree.add_file("usr/share/doc/kontiki/LICENSE", read("LICENSE")?);
    tree.add_file(format!("usr/share/doc/kontiki/{}", super::notices::FILE_NAME), program.notices.clone());
    Ok(tree)
}

/// An image layout, in which each blob is a file that is named after its digest.
#[derive(Default)]
struct Layout {
    files: FileTree,
}

impl Layout {
    /// Adds the image that consists of the uncompressed `layers`, and returns the descriptor of its manifest.
    fn add_image(&mut self, program: &Program, layers: &[Vec<u8>], commit: &Commit) -> io::Result<Value> {
        let diff_ids: Vec<String> = layers.iter().map(|tar| format!("sha256:{}", sha256(tar))).collect();
        let config = json!({
            "architecture": program.arch.name(),
            "os": "linux",
            "created": commit.date_rfc_3339,
            "config": {
                "Cmd": ["etcd"],
                "Env": ["PATH=/usr/local/bin"],
                "WorkingDir": "/var/lib/etcd",
                "ExposedPorts": { "2379/tcp": {}, "2380/tcp": {} },
                "Labels": {
                    "org.opencontainers.image.title": "Kontiki",
                    "org.opencontainers.image.version": program.versions.kontiki,
                    "org.opencontainers.image.revision": commit.name,
                },
            },
            "rootfs": { "type": "layers", "diff_ids": diff_ids },
        });
        let config = self.add_json(CONFIG_TYPE, &config);
        let layers = layers.iter().map(|tar| Ok(self.add_blob(LAYER_TYPE, gzip(tar)?)));
        let layers = layers.collect::<io::Result<Vec<Value>>>()?;
        let manifest =
            json!({ "schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": config, "layers": layers });
        let mut descriptor = self.add_json(MANIFEST_TYPE, &manifest);
        descriptor["platform"] = json!({ "architecture": program.arch.name(), "os": "linux" });
        Ok(descriptor)
    }

    fn add_json(&mut self, media_type: &str, document: &Value) -> Value {
        self.add_blob(media_type, document.to_string().into_bytes())
    }

    /// Adds a blob and returns the descriptor that refers to it.
    fn add_blob(&mut self, media_type: &str, blob: Vec<u8>) -> Value {
        let (hash, size) = (sha256(&blob), blob.len());
        self.files.add_file(format!("blobs/sha256/{hash}"), blob);
        json!({ "mediaType": media_type, "digest": format!("sha256:{hash}"), "size": size })
    }
}
