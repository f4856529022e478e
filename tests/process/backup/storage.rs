//! The place to which the tests write their backups, and the faults that it can have.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use kontiki_tests::harness::client::http_get;
use kontiki_tests::harness::scratch::free_ports;
use kontiki_tests::harness::server::{Binary, Process};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

const ACCESS_KEY: &str = "backup-test";
const SECRET_KEY: &str = "backup-test-secret";

/// The size of the file system when it is not full. Only the part that is used takes memory.
const CAPACITY: &str = "size=4g";

/// A directory, or a MinIO server that keeps its objects in that directory.
pub(super) struct Storage {
    /// The root of the storage.
    dir: PathBuf,
    is_mounted: bool,
    minio: Option<Minio>,
}

struct Minio {
    address: SocketAddr,
    process: Option<Process>,
}

impl Storage {
    /// Creates a storage in `dir`. `is_mounted` gives it a file system of its own, which needs a private
    /// mount namespace.
    pub(super) fn start(dir: PathBuf, is_mounted: bool, uses_s3: bool) -> Result<Storage> {
        fs::create_dir(&dir)?;
        if is_mounted {
            run(Command::new("mount").args(["-t", "tmpfs", "-o", CAPACITY, "tmpfs"]).arg(&dir))?;
        }
        let [port] = free_ports()?;
        let minio = uses_s3.then(|| Minio { address: ([127, 0, 0, 1], port).into(), process: None });
        let mut storage = Storage { dir, is_mounted, minio };
        if uses_s3 {
            fs::create_dir(storage.dir.join("bucket"))?;
            storage.set_reachable(true)?;
        }
        Ok(storage)
    }

    /// Returns the URL of the backup.
    pub(super) fn url(&self) -> String {
        if self.minio.is_some() {
            "s3://bucket/a/b".into()
        } else {
            self.dir.join("bucket").display().to_string()
        }
    }

    /// Returns `binary` with the environment that it needs to reach the storage.
    pub(super) fn connect(&self, binary: &Binary) -> Binary {
        let Some(Minio { address, .. }) = self.minio else { return binary.clone() };
        let launcher = vec![
            "env".into(),
            format!("AWS_ENDPOINT_URL=http://{address}"),
            format!("AWS_ACCESS_KEY_ID={ACCESS_KEY}"),
            format!("AWS_SECRET_ACCESS_KEY={SECRET_KEY}"),
        ];
        Binary { launcher, ..binary.clone() }
    }

    /// Kills or starts MinIO. A directory is replaced with a file instead, and put back.
    pub(super) fn set_reachable(&mut self, is_reachable: bool) -> Result<()> {
        let (bucket, moved) = (self.dir.join("bucket"), self.dir.join("moved"));
        match &mut self.minio {
            None => {
                if !moved.exists() {
                    fs::write(&moved, "")?;
                }
                let (cwd, exchange) = (rustix::fs::CWD, rustix::fs::RenameFlags::EXCHANGE);
                rustix::fs::renameat_with(cwd, &bucket, cwd, &moved, exchange)?;
            }
            Some(minio) if is_reachable => minio.start(&self.dir)?,
            Some(minio) => minio.process = None,
        }
        Ok(())
    }

    /// Deletes all objects behind the back of the backup.
    pub(super) fn empty(&self) -> Result<()> {
        for file in files(&self.dir.join("bucket")) {
            // MinIO's own files come and go.
            let _ = fs::remove_file(file);
        }
        Ok(())
    }

    /// Shrinks the file system to the space that is in use, or gives it its capacity back.
    pub(super) fn set_full(&self, is_full: bool) -> Result<()> {
        let remount = || {
            let usage = rustix::fs::statvfs(&self.dir)?;
            let size = if is_full {
                format!("nr_blocks={}", usage.f_blocks - usage.f_bfree)
            } else {
                CAPACITY.into()
            };
            run(Command::new("mount").args(["-o", &format!("remount,{size}")]).arg(&self.dir))
        };
        // The kernel refuses if the usage has grown in between.
        wait_until(HANG_TIMEOUT, || remount().is_ok()).map_or_else(remount, |_| Ok(()))
    }

    /// Returns the files that belong to unfinished uploads of snapshots.
    pub(super) fn partial_snapshots(&self) -> Vec<PathBuf> {
        if self.minio.is_some() {
            return files(&self.dir.join(".minio.sys/multipart"));
        }
        let mut files = files(&self.dir);
        files.retain(|file| file.to_string_lossy().contains(".db.zst#"));
        files
    }

    /// Returns the files of the backup, unless MinIO stores them in its own format.
    pub(super) fn plain_files(&self) -> Vec<PathBuf> {
        if self.minio.is_some() { Vec::new() } else { files(&self.dir.join("bucket")) }
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        self.minio = None;
        if self.is_mounted {
            let _ = run(Command::new("umount").arg("--lazy").arg(&self.dir));
        }
    }
}

impl Minio {
    fn start(&mut self, dir: &Path) -> Result<()> {
        let search = std::env::var_os("PATH").unwrap_or_default();
        let path = std::env::split_paths(&search).map(|dir| dir.join("minio")).find(|path| path.is_file());
        let hint = "put it on PATH, for example with `micromamba install -c conda-forge minio-server`";
        let mut binary = Binary::at("minio", &path.unwrap_or("minio".into()), hint)?;
        binary.launcher = vec![
            "env".into(),
            format!("HOME={}", dir.with_extension("home").display()),
            format!("MINIO_ROOT_USER={ACCESS_KEY}"),
            format!("MINIO_ROOT_PASSWORD={SECRET_KEY}"),
            "MINIO_BROWSER=off".into(),
            "MINIO_UPDATE=off".into(),
        ];
        let process =
            binary.spawn(["server", "--address", &self.address.to_string(), &dir.display().to_string()])?;
        let is_ready =
            || http_get(self.address, "/minio/health/cluster").is_ok_and(|text| text.contains(" 200 "));
        assert!(
            wait_until(3 * HANG_TIMEOUT, is_ready).is_some(),
            "MinIO did not start: {:?}",
            process.lines()
        );
        self.process = Some(process);
        Ok(())
    }
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output()?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}
