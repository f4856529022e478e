//! Compiles the server for one architecture, and collects what the packages need from it.
//!
//! The versions, manual pages and completion scripts come from running the new binary, under QEMU if it is for
//! another architecture. They therefore cannot differ from the program that they are shipped with.

use std::path::{Path, PathBuf};
use std::process::Command;

use clap::ValueEnum;

use super::{Error, NamedFile, empty_dir, notices, output, read, read_dir, run_step};
use crate::root;
use crate::step::Step;

/// The Cargo profile of the released binaries.
const PROFILE: &str = "production";

/// Each shell, with the place below `/usr/share` in which Debian keeps its completion scripts.
const SHELLS: [(&str, &str); 3] = [
    ("bash", "bash-completion/completions/kontiki"),
    ("fish", "fish/vendor_completions.d/kontiki.fish"),
    ("zsh", "zsh/vendor-completions/_kontiki"),
];

/// A processor architecture for which releases are built.
#[derive(Clone, Copy, ValueEnum)]
pub(super) enum Arch {
    Amd64,
    Arm64,
}

impl Arch {
    /// Returns the name that Debian, Go and container images use.
    pub(super) fn name(self) -> &'static str {
        match self {
            Arch::Amd64 => "amd64",
            Arch::Arm64 => "arm64",
        }
    }

    /// Returns the name that Rust, GCC and QEMU use.
    fn cpu(self) -> &'static str {
        match self {
            Arch::Amd64 => "x86_64",
            Arch::Arm64 => "aarch64",
        }
    }

    fn target(self) -> String {
        format!("{}-unknown-linux-gnu", self.cpu())
    }

    fn is_native(self) -> bool {
        self.cpu() == std::env::consts::ARCH
    }

    fn cross_compiler(self) -> String {
        format!("{}-linux-gnu-gcc", self.cpu())
    }

    /// Returns the name of `strip`, which is installed together with the C compiler.
    fn strip(self) -> String {
        if self.is_native() { "strip".to_owned() } else { format!("{}-linux-gnu-strip", self.cpu()) }
    }

    fn emulator(self) -> String {
        format!("qemu-{}", self.cpu())
    }

    /// Checks that programs for this architecture can be built and run on this host.
    pub(super) fn check_toolchain(self) -> Result<(), Error> {
        let target = self.target();
        let libraries =
            output(Command::new("rustc").args(["--print", "target-libdir", "--target", &target]))?;
        if !Path::new(libraries.trim()).exists() {
            let what = format!("Rust's standard library for {}", self.name());
            return Err(Error::Missing { what, remedy: format!("rustup target add {target}") });
        }
        if self.is_native() {
            return Ok(());
        }
        let compiler = format!("crossbuild-essential-{}", self.name());
        for (tool, package) in [(self.cross_compiler(), &*compiler), (self.emulator(), "qemu-user")] {
            if output(Command::new(&tool).arg("--version")).is_err() {
                return Err(Error::Missing { what: tool, remedy: format!("apt-get install {package}") });
            }
        }
        Ok(())
    }
}

/// The two versions of a release.
pub(super) struct Versions {
    /// The release of etcd that the server reports by default.
    pub etcd: String,
    /// The release of Kontiki.
    pub kontiki: String,
}

impl Versions {
    /// Parses the output of `kontiki --version`.
    ///
    /// A suffix such as `-rc.1` is rejected, because both kubeadm and dpkg would sort the resulting name after
    /// that of the final release.
    fn parse(text: &str) -> Result<Versions, Error> {
        let field = |label| {
            let value = text.lines().find_map(|line| line.strip_prefix(label)?.strip_prefix(": "));
            let is_plain =
                |value: &&str| value.split('.').map(|part| part.parse::<u32>().is_ok()).eq([true; 3]);
            value.filter(is_plain).map(str::to_owned).ok_or(Error::Version(label))
        };
        Ok(Versions { etcd: field("etcd Version")?, kontiki: field("Kontiki Version")? })
    }

    /// Returns the tag of the container image, such as `3.7.5-kontiki.0.4.0`.
    ///
    /// kubeadm reads the tag as a semantic version, and skips an upgrade to a lower one. Kontiki's version is
    /// in the pre-release part, whose fields are compared as numbers. Build metadata would not be compared.
    pub(super) fn image_tag(&self) -> String {
        format!("{}-kontiki.{}", self.etcd, self.kontiki)
    }
}

/// The server, built for one architecture.
pub(super) struct Program {
    pub arch: Arch,
    pub binary: Vec<u8>,
    /// The binary before it was stripped. A profiler matches the two by their build ID.
    pub unstripped: Vec<u8>,
    pub versions: Versions,
    /// The manual pages, all of which belong to section 1.
    pub manual: Vec<NamedFile>,
    /// The completion scripts, with paths relative to `/usr/share`.
    pub completions: Vec<NamedFile>,
    /// The licences of the libraries in the binary.
    pub notices: String,
}

impl Program {
    /// Compiles a static binary that reports `commit` in `--version`.
    pub(super) fn build(arch: Arch, commit: &str) -> Result<Program, Error> {
        let target = arch.target();
        // Only the final link has to be static. In RUSTFLAGS, the option would replace the user's own flags.
        let mut step = Step::cargo(["rustc", "--locked", "--package", "kontiki", "--bin", "kontiki"])
            .args(["--profile", PROFILE, "--target", &target, "--", "-Ctarget-feature=+crt-static"])
            .args(["-Clink-arg=-Wl,--build-id"])
            .env("KONTIKI_GIT_SHA", commit);
        let linker = format!("CARGO_TARGET_{}_LINKER", target.to_uppercase().replace('-', "_"));
        if !arch.is_native() && std::env::var_os(&linker).is_none() {
            step = step.env(&linker, &arch.cross_compiler());
        }
        run_step(&step)?;

        let target_dir = std::env::var_os("CARGO_TARGET_DIR").map_or("target".into(), PathBuf::from);
        let dir = root().join(target_dir).join(&target).join(PROFILE);
        let (unstripped, path, manual_dir) =
            (dir.join("kontiki"), dir.join("stripped/kontiki"), dir.join("man1"));
        empty_dir(&dir.join("stripped"))?;
        output(Command::new(arch.strip()).arg("-o").arg(&path).arg(&unstripped))?;
        let kontiki = || {
            let mut command =
                Command::new(if arch.is_native() { path.clone() } else { arch.emulator().into() });
            command.args((!arch.is_native()).then_some(&path)).env_remove("ETCD_KONTIKI_ETCD_VERSION");
            command
        };
        empty_dir(&manual_dir)?;
        output(kontiki().arg("man").arg(&manual_dir))?;
        let mut completions = Vec::new();
        for (shell, path) in SHELLS {
            completions.push((path.to_owned(), output(kontiki().args(["completion", shell]))?.into_bytes()));
        }
        Ok(Program {
            arch,
            binary: read(&path)?,
            unstripped: read(&unstripped)?,
            versions: Versions::parse(&output(kontiki().arg("--version"))?)?,
            manual: read_dir(&manual_dir)?,
            completions,
            notices: notices::collect(&target)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tag(kontiki: &str) -> Option<String> {
        let text = format!("etcd Version: 3.7.5\nGit SHA: 0123abcd\nKontiki Version: {kontiki}\n");
        Versions::parse(&text).ok().map(|versions| versions.image_tag())
    }

    #[test]
    fn image_tag_has_both_versions() {
        assert_eq!(tag("1.10.0").unwrap(), "3.7.5-kontiki.1.10.0");
    }

    #[test]
    fn version_that_would_be_sorted_wrongly_is_rejected() {
        for version in ["1.0.0-rc.1", "1.0.0-beta", "1.0.0+1", "1.0", ""] {
            assert_eq!(tag(version), None, "{version}");
        }
    }
}
