//! Builds a Debian package, as `deb(5)` describes it, from a program and the files in `deploy/host`.
//!
//! The package shares no path, user or service name with Debian's etcd packages, so that both can be
//! installed during a migration. In particular, it does not provide a command named `etcd`. Its service
//! refuses to start with an empty data directory while the host has etcd's data, and explains how to take
//! that data over.

use std::io::{self, Write};

use super::archive::{FileTree, gzip};
use super::program::Program;
use super::{Commit, Error, NamedFile, read};

/// The path of the configuration file, which dpkg keeps when the package is upgraded.
const CONFIG_PATH: &str = "etc/default/kontiki";

/// The path of the backup's configuration file, which dpkg keeps too. It may hold passwords.
const BACKUP_CONFIG_PATH: &str = "etc/default/kontiki-backup";

/// The path of the script that looks for etcd's data before each start of the service.
const ETCD_CHECK_PATH: &str = "usr/libexec/kontiki/check-etcd-data";

/// dpkg requires an address. The project has no mailing list, so this one is in a reserved domain.
const MAINTAINER: &str = "The Kontiki maintainers <maintainers@kontiki.invalid>";

/// Returns the package.
pub(super) fn package(program: &Program, commit: &Commit) -> Result<NamedFile, Error> {
    let (version, arch, time) = (&program.versions.kontiki, program.arch.name(), commit.time);
    let data = installed_files(program, commit)?;

    let mut control = FileTree::default();
    let fields = format!(
        "Maintainer: {MAINTAINER}\nVersion: {version}\nArchitecture: {arch}\nInstalled-Size: {}\n",
        data.size_kib()
    );
    control.add_file("control", [read("deploy/host/debian/control")?, fields.into_bytes()].concat());
    control.add_file("conffiles", format!("/{CONFIG_PATH}\n/{BACKUP_CONFIG_PATH}\n"));
    for script in ["postinst", "prerm", "postrm"] {
        control.add_executable(script, read(format!("deploy/host/debian/{script}"))?);
    }

    let members = [
        ("debian-binary", b"2.0\n".to_vec()),
        ("control.tar.gz", gzip(&control.to_tar(time)?)?),
        ("data.tar.gz", gzip(&data.to_tar(time)?)?),
    ];
    Ok((format!("kontiki_{version}_{arch}.deb"), ar_archive(&members, time)?))
}

fn installed_files(program: &Program, commit: &Commit) -> Result<FileTree, Error> {
    let mut tree = FileTree::default();
    tree.add_executable("usr/bin/kontiki", program.binary.clone());
    tree.add_file(CONFIG_PATH, read("deploy/host/kontiki.env")?);
    tree.add_private_file(BACKUP_CONFIG_PATH, read("deploy/host/kontiki-backup.env")?);
    tree.add_file("usr/lib/systemd/system/kontiki.service", packaged_unit("kontiki.service")?);
    tree.add_file("usr/lib/systemd/system/kontiki-backup.service", packaged_unit("kontiki-backup.service")?);
    tree.add_executable(ETCD_CHECK_PATH, read("deploy/host/check-etcd-data")?);
    for (page, text) in &program.manual {
        tree.add_file(format!("usr/share/man/man1/{page}.gz"), gzip(text)?);
    }
    for (path, script) in &program.completions {
        tree.add_file(format!("usr/share/{path}"), script.clone());
    }
    let changelog = format!(
        "kontiki ({}) unstable; urgency=medium\n\n  * Built from commit {}. See NEWS.gz for the changes.\n\n \
         -- {MAINTAINER}  {}\n",
        program.versions.kontiki, commit.name, commit.date_rfc_2822
    );
    tree.add_file("usr/share/doc/kontiki/changelog.gz", gzip(changelog.as_bytes())?);
    tree.add_file("usr/share/doc/kontiki/NEWS.gz", gzip(&read("CHANGELOG.md")?)?);
    tree.add_file("usr/share/doc/kontiki/copyright", read("deploy/host/debian/copyright")?);
    tree.add_file(
        format!("usr/share/doc/kontiki/{}.gz", super::notices::FILE_NAME),
        gzip(program.notices.as_bytes())?,
    );
    tree.add_file("usr/share/doc/kontiki/examples/sysctl.conf", read("deploy/host/sysctl.conf")?);
    tree.add_file("usr/share/lintian/overrides/kontiki", read("deploy/host/debian/lintian-overrides")?);
    Ok(tree)
}

/// Returns the systemd unit `name`, changed to run its programs from the directories in which the package installs them.
fn packaged_unit(name: &str) -> Result<String, Error> {
    let unit = read(format!("deploy/host/{name}"))?;
    Ok(String::from_utf8_lossy(&unit).replace("/usr/local/", "/usr/"))
}

/// Returns an archive in the format of `ar(1)`. Each member has a header of fixed-width fields (name, time,
/// owner, group, mode and size) and is padded to an even length.
fn ar_archive(members: &[(&str, Vec<u8>)], time: u64) -> io::Result<Vec<u8>> {
    let mut archive = b"!<arch>\n".to_vec();
    for (name, contents) in members {
        writeln!(archive, "{name:<16}{time:<12}{:<6}{:<6}{:<8}{:<10}`", 0, 0, 100644, contents.len())?;
        archive.extend(contents);
        archive.resize(archive.len().next_multiple_of(2), b'\n');
    }
    Ok(archive)
}
