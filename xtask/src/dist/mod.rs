//! Builds the files of a release in `target/dist`: tarballs, Debian packages, a container image and checksums.
//!
//! Each architecture has one statically linked binary, which all three formats contain. `program` builds it
//! and asks it for its versions and documentation. `deb` and `image` define their formats in terms of
//! `archive`, which gives every file the time of the commit. The same binaries therefore always give the same
//! packages. `tests/dist/check.sh` tests the result.

mod archive;
mod deb;
mod image;
mod notices;
mod program;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use clap::{Args, ValueEnum};

use crate::root;
use crate::step::Step;
use archive::{FileTree, gzip, sha256};
use program::{Arch, Program};

/// The directory for the results, relative to the root of the repository.
const OUTPUT_DIR: &str = "target/dist";

/// The files in `deploy/host` that the tarball contains.
const HOST_FILES: [&str; 6] = [
    "kontiki.service",
    "kontiki.env",
    "kontiki-backup.service",
    "kontiki-backup.env",
    "seccomp.json",
    "sysctl.conf",
];

/// The options of `cargo xtask dist`.
#[derive(Args)]
pub(crate) struct Options {
    /// Build only for this architecture [default: both]
    #[arg(long)]
    arch: Option<Arch>,
    /// Afterwards, unpack each package and run the server from it. Needs root, lintian, skopeo and umoci
    #[arg(long)]
    check: bool,
}

/// The reason why the release could not be built.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("cannot access {}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("`{0}` failed")]
    Command(String),
    #[error("{what} is missing. Install it with `{remedy}`.")]
    Missing { what: String, remedy: String },
    #[error("`kontiki --version` printed no `{0}` of the form X.Y.Z, which the names of the packages need")]
    Version(&'static str),
}

/// Builds the release, checks it if `options` asks for that, and returns whether both succeeded.
pub(crate) fn run(options: &Options) -> bool {
    let architectures = options.arch.as_ref().map_or(Arch::value_variants(), std::slice::from_ref);
    if let Err(error) = build(architectures) {
        eprintln!("dist: {error}");
        return false;
    }
    !options.check || Step::new("bash", ["tests/dist/check.sh", OUTPUT_DIR]).run()
}

fn build(architectures: &[Arch]) -> Result<(), Error> {
    // Compiling takes minutes, so everything that may be missing is looked for first.
    architectures.iter().try_for_each(|arch| arch.check_toolchain())?;
    let certificates = image::certificates()?;
    let commit = Commit::current()?;
    let tools = architectures.iter().map(|&arch| image::etcd_tools(arch)).collect::<Result<Vec<_>, _>>()?;
    let programs = architectures.iter().map(|&arch| Program::build(arch, &commit.name));
    let programs = programs.collect::<Result<Vec<_>, _>>()?;

    let mut files = Vec::new();
    for program in &programs {
        files.push(tarball(program, commit.time)?);
        files.push(deb::package(program, &commit)?);
        let symbols = format!("kontiki-{}-symbols-{}.gz", program.versions.kontiki, program.arch.name());
        files.push((symbols, gzip(&program.unstripped)?));
    }
    files.push(image::archive(&programs, tools, &certificates, &commit)?);
    write_with_checksums(&root().join(OUTPUT_DIR), &files)?;
    println!("dist: the tag of the image is {}", programs[0].versions.image_tag());
    Ok(())
}

/// The commit that is checked out.
struct Commit {
    /// The abbreviated hash, followed by `-dirty` if tracked files have been changed.
    name: String,
    /// The time of the commit in seconds since 1970.
    time: u64,
    date_rfc_3339: String,
    date_rfc_2822: String,
}

impl Commit {
    fn current() -> Result<Commit, Error> {
        let git = |args: &[&str]| output(Command::new("git").args(args));
        let show = |format| git(&["log", "-1", "--no-show-signature", format]);
        Ok(Commit {
            name: git(&["describe", "--always", "--dirty", "--abbrev=8", "--exclude=*"])?.trim().to_owned(),
            time: show("--format=%ct")?.trim().parse().map_err(io::Error::other)?,
            date_rfc_3339: show("--format=%cI")?.trim().to_owned(),
            date_rfc_2822: show("--format=%cD")?.trim().to_owned(),
        })
    }
}

/// The name and the contents of a file.
type NamedFile = (String, Vec<u8>);

/// Returns the archive for hosts that do not use Debian packages.
fn tarball(program: &Program, time: u64) -> Result<NamedFile, Error> {
    let name = format!("kontiki-{}-linux-{}", program.versions.kontiki, program.arch.name());
    let mut tree = FileTree::default();
    tree.add_executable(format!("{name}/kontiki"), program.binary.clone());
    for file in ["LICENSE", "CHANGELOG.md"] {
        tree.add_file(format!("{name}/{file}"), read(file)?);
    }
    tree.add_file(format!("{name}/{}", notices::FILE_NAME), program.notices.clone());
    tree.add_executable(format!("{name}/check-etcd-data"), read("deploy/host/check-etcd-data")?);
    for file in HOST_FILES {
        tree.add_file(format!("{name}/{file}"), read(format!("deploy/host/{file}"))?);
    }
    for (page, text) in &program.manual {
        tree.add_file(format!("{name}/man1/{page}"), text.clone());
    }
    Ok((format!("{name}.tar.gz"), gzip(&tree.to_tar(time)?)?))
}

/// Replaces the contents of `dir` with `files` and their checksums.
fn write_with_checksums(dir: &Path, files: &[NamedFile]) -> Result<(), Error> {
    empty_dir(dir)?;
    let mut checksums = String::new();
    for (name, contents) in files {
        fs::write(dir.join(name), contents)?;
        checksums += &format!("{}  {name}\n", sha256(contents));
        println!("dist: {:5.1} MB  {OUTPUT_DIR}/{name}", contents.len() as f64 / 1e6);
    }
    Ok(fs::write(dir.join("SHA256SUMS"), checksums)?)
}

/// Creates `dir`, or deletes everything in it.
fn empty_dir(dir: &Path) -> Result<(), Error> {
    let removed = if dir.exists() { fs::remove_dir_all(dir) } else { Ok(()) };
    removed.and_then(|()| fs::create_dir_all(dir)).map_err(|source| Error::File { path: dir.into(), source })
}

/// Reads a file whose path is absolute or relative to the root of the repository.
fn read(path: impl AsRef<Path>) -> Result<Vec<u8>, Error> {
    let path = root().join(path);
    fs::read(&path).map_err(|source| Error::File { path, source })
}

/// Reads all files in `dir`, sorted by name.
fn read_dir(dir: &Path) -> Result<Vec<NamedFile>, Error> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).map_err(|source| Error::File { path: dir.into(), source })? {
        let entry = entry?;
        files.push((entry.file_name().to_string_lossy().into_owned(), read(entry.path())?));
    }
    files.sort();
    Ok(files)
}

/// Runs `command` in the root of the repository and returns its standard output.
fn output(command: &mut Command) -> Result<String, Error> {
    match command.current_dir(root()).stderr(io::stderr()).output() {
        Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        Ok(_) => Err(Error::Command(format!("{command:?}"))),
        Err(source) => Err(Error::File { path: command.get_program().into(), source }),
    }
}

/// Runs `step`, whose output goes to the terminal.
fn run_step(step: &Step) -> Result<(), Error> {
    if step.run() { Ok(()) } else { Err(Error::Command(step.to_string())) }
}
