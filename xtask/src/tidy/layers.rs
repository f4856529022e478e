//! Enforces the layering of the crates, and keeps I/O out of the state machines.
//!
//! Two rules are checked. A crate's `Cargo.toml` may name only the workspace crates below it in [`LAYERS`]. The
//! source of the sans-IO crates may not name clocks, files, sockets or executors, except in [`IO_MODULES`].

use super::{File, Finding};

/// A crate and the workspace crates that it may depend on, without their `kontiki-` prefix.
struct Layer {
    folder: &'static str,
    may_use: &'static [&'static str],
}

const LAYERS: [Layer; 18] = [
    Layer { folder: "raft", may_use: &[] },
    Layer { folder: "tuning", may_use: &[] },
    Layer { folder: "tests/http2", may_use: &[] },
    Layer { folder: "storage", may_use: &["raft"] },
    Layer { folder: "engine", may_use: &["storage", "raft"] },
    Layer { folder: "recovery", may_use: &["engine", "storage", "raft"] },
    Layer { folder: "datadir", may_use: &["engine", "storage"] },
    Layer { folder: "net", may_use: &[] },
    Layer { folder: "peer", may_use: &["engine", "storage", "raft"] },
    Layer { folder: "service", may_use: &["peer", "net", "engine", "storage", "raft"] },
    Layer {
        folder: "migration",
        may_use: &["datadir", "service", "net", "recovery", "engine", "storage", "raft"],
    },
    Layer { folder: "client", may_use: &["net"] },
    Layer { folder: "load", may_use: &["net"] },
    Layer {
        folder: "tests/sim",
        may_use: &["test-client", "service", "peer", "net", "recovery", "engine", "storage", "raft"],
    },
    Layer {
        folder: "server",
        may_use: &[
            "migration",
            "datadir",
            "client",
            "service",
            "peer",
            "net",
            "recovery",
            "engine",
            "storage",
            "raft",
            "tuning",
        ],
    },
    Layer { folder: "backup", may_use: &["client", "net", "recovery", "engine", "storage", "raft"] },
    Layer {
        folder: "cli",
        may_use: &[
            "server",
            "backup",
            "migration",
            "datadir",
            "client",
            "load",
            "service",
            "net",
            "recovery",
            "engine",
            "storage",
            "raft",
            "tuning",
        ],
    },
    Layer { folder: "bin", may_use: &["cli", "server"] },
];

/// The modules that perform I/O on behalf of the state machines. [`BOUNDARIES`] does not apply to them, so keep
/// this list short.
const IO_MODULES: [&str; 12] = [
    "storage/src/disk/file.rs",
    "storage/src/disk/limiter.rs",
    "storage/src/disk/nowait.rs",
    "storage/src/disk/thread.rs",
    "storage/src/disk/write_behind.rs",
    "storage/src/disk/zeroes.rs",
    "server/src/runtime/listen.rs",
    "server/src/runtime/dial.rs",
    "server/src/runtime/uring/mod.rs",
    "server/src/runtime/blocking.rs",
    "server/src/runtime/epoll.rs",
    "server/src/runtime/stream.rs",
];

/// A set of names that the code in some directories must not use.
struct Boundary {
    /// The directories to which the rule applies.
    inside: &'static [&'static str],
    /// Subdirectories that are exempt.
    except: &'static [&'static str],
    /// The forbidden names.
    words: &'static [&'static str],
    /// The reason for the rule and the way to comply with it.
    remedy: &'static str,
}

const BOUNDARIES: [Boundary; 9] = [
    Boundary {
        inside: &["service/src/limits/"],
        except: &[],
        words: &["connections::", "calls::"],
        remedy: "a limit never sees a connection or a call; pass in IDs and numbers, and return a decision",
    },
    Boundary {
        inside: &["raft/src/"],
        except: &[],
        words: &["std::time", "std::net", "std::fs", "std::thread", "HashMap", "HashSet", "Instant::now"],
        remedy: "raft must be deterministic; pass the value in as an argument, or use a BTreeMap",
    },
    Boundary {
        inside: &["storage/src/", "engine/src/", "recovery/src/"],
        except: &["storage/src/pager/"],
        words: &["std::net", "Instant::now", "SystemTime::now"],
        remedy: "the engine is sans-IO; pass in the time and I/O completions from the server",
    },
    Boundary {
        inside: &["net/src/", "peer/src/", "service/src/"],
        except: &[],
        words: &["std::net", "std::fs", "Instant::now", "SystemTime::now", "socket2"],
        remedy: "the protocol code is sans-IO; pass in the time and the bytes from the server",
    },
    Boundary {
        inside: &[
            "raft/src/",
            "storage/src/",
            "engine/src/",
            "recovery/src/",
            "net/src/",
            "peer/src/",
            "service/src/",
            "datadir/src/",
            "migration/src/",
            "server/src/",
            "cli/src/",
        ],
        // These commands are client programs, and have no part in the server's event loops.
        except: &["cli/src/chart/control.rs", "cli/src/status/web.rs"],
        words: &["glommio::", "use glommio", "tokio::net", "tokio::runtime", "tokio::task"],
        remedy: "this code must run on both I/O backends; use the server's `runtime` module",
    },
    Boundary {
        inside: &[
            "raft/src/",
            "storage/src/",
            "engine/src/",
            "recovery/src/",
            "net/src/",
            "peer/src/",
            "service/src/",
            "datadir/src/",
            "migration/src/",
            "server/src/",
            "cli/src/",
        ],
        except: &["storage/src/pager/", "storage/src/disk/mapped.rs"],
        words: &["memmap2"],
        remedy: "only the pager and disk::mapped map memory; use the bytes that they return",
    },
    Boundary {
        inside: &[
            "storage/src/",
            "engine/src/",
            "recovery/src/",
            "datadir/src/",
            "migration/src/",
            "server/src/lifecycle/",
            "server/src/checks/",
            "server/src/process/",
            "server/src/damage.rs",
            "backup/src/",
            "cli/src/",
        ],
        except: &[
            "storage/src/deletion.rs",
            "storage/src/disk/",
            "engine/src/quarantine.rs",
            "server/src/lifecycle/listeners.rs",
        ],
        words: &["fs::remove_file", "remove_dir_all", " Op::Remove", "(Op::Remove"],
        remedy: "a deletion needs evidence that a better copy exists; use `storage::deletion`",
    },
    Boundary {
        inside: &["backup/src/", "cli/src/"],
        except: &[],
        words: &[
            "fs::rename",
            "renameat",
            ".persist(",
            "fs::write",
            "fs::copy",
            " File::create(",
            "(File::create(",
            ":File::create(",
            ".write(true)",
            ".append(true)",
            "OFlags::TRUNC",
            "unlink",
        ],
        remedy: "this can replace an existing file; use `NewFile` or `storage::deletion`",
    },
    Boundary {
        inside: &["backup/src/"],
        except: &["backup/src/deletion.rs"],
        words: &[
            ".delete(",
            ".delete_stream(",
            ".put(",
            "PutMode::Overwrite",
            "PutMode::Update",
            "PutOptions",
            ".put_multipart",
            ".complete_multipart(",
            ".abort_multipart(",
            ".copy(",
            ".copy_opts(",
            ".rename",
        ],
        remedy: "this can delete or replace an object of a backup; use the crate's `deletion` module",
    },
];

/// Returns the violations in `file`.
pub(super) fn check(file: &File) -> Vec<Finding> {
    if file.path.ends_with("Cargo.toml") {
        return check_manifest(file);
    }
    if file.is_rust() { check_source(file) } else { Vec::new() }
}

fn check_manifest(file: &File) -> Vec<Finding> {
    let Some(layer) = LAYERS.iter().find(|layer| file.path == format!("{}/Cargo.toml", layer.folder)) else {
        return Vec::new();
    };
    let finding = |message: String| Finding { path: file.path.clone(), line: 0, message };
    let manifest = match file.text.parse::<toml::Table>() {
        Ok(manifest) => manifest,
        Err(error) => return vec![finding(error.to_string())],
    };
    let dependencies = manifest.get("dependencies").and_then(toml::Value::as_table);
    let names = dependencies.into_iter().flat_map(|table| table.keys());
    let ours = names.filter(|name| name.starts_with("kontiki"));
    ours.filter(|name| !layer.may_use.contains(&name.trim_start_matches("kontiki-")))
        .map(|name| {
            finding(format!(
                "{} may not use {name}, but only {:?}; move the code to a lower crate or pass the value in",
                layer.folder, layer.may_use
            ))
        })
        .collect()
}

fn check_source(file: &File) -> Vec<Finding> {
    let boundaries = BOUNDARIES.iter().filter(|boundary| {
        let below = |folders: &[&str]| folders.iter().any(|folder| file.path.starts_with(folder));
        below(boundary.inside) && !below(boundary.except) && !IO_MODULES.contains(&file.path.as_str())
    });
    let boundaries = boundaries.filter(|_| !is_test(&file.path));
    let mut findings = Vec::new();
    for boundary in boundaries {
        for (index, line) in product_lines(&file.text) {
            let code = line.split("//").next().unwrap_or_default();
            if let Some(word) = boundary.words.iter().find(|word| code.contains(**word)) {
                let message = format!("`{word}`: {}", boundary.remedy);
                findings.push(Finding { path: file.path.clone(), line: index + 1, message });
            }
        }
    }
    findings
}

/// Returns whether the file at `path` contains only tests.
fn is_test(path: &str) -> bool {
    path.ends_with("/tests.rs") || path.contains("/tests/")
}

/// Returns the lines before the test module, with their indexes. Tests may use clocks and files.
fn product_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    // Code may follow the declaration of a test module that has its own file.
    let begins_tests = |line: &str, next: &str| line.trim() == "#[cfg(test)]" && !next.ends_with(';');
    let with_next = text.lines().zip(text.lines().skip(1).chain([""]));
    with_next.take_while(move |(line, next)| !begins_tests(line, next)).map(|(line, _)| line).enumerate()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages(path: &str, text: &str) -> Vec<String> {
        let file = File { path: path.into(), text: text.into() };
        check(&file).into_iter().map(|finding| finding.message).collect()
    }

    #[test]
    fn a_crate_may_depend_only_on_lower_layers() {
        assert_eq!(messages("server/Cargo.toml", "[dependencies]\nkontiki-cli.workspace = true").len(), 1);
        let bad = messages("raft/Cargo.toml", "[dependencies]\nkontiki-engine = { path = \"../engine\" }");
        assert_eq!(bad.len(), 1);
        assert!(bad[0].starts_with("raft may not use kontiki-engine"), "{bad:?}");
        assert_eq!(messages("peer/Cargo.toml", "[dependencies]\nkontiki-engine.workspace = true"), [""; 0]);
        assert_eq!(messages("tests/Cargo.toml", "[dependencies]\nkontiki.workspace = true"), [""; 0]);
    }

    #[test]
    fn recovery_lies_above_the_engine_and_below_the_tools() {
        let may_use = |user: &str, used: &str| {
            let manifest = format!("[dependencies]\nkontiki-{used}.workspace = true");
            messages(&format!("{user}/Cargo.toml"), &manifest).is_empty()
        };
        for lower in ["engine", "storage", "raft"] {
            assert!(may_use("recovery", lower) && !may_use(lower, "recovery"), "{lower}");
        }
        for higher in ["server", "backup", "cli", "tests/sim"] {
            assert!(may_use(higher, "recovery"), "{higher}");
        }
        for other in ["net", "peer", "service", "server", "backup", "cli"] {
            assert!(!may_use("recovery", other), "{other}");
        }
        assert!(!may_use("service", "recovery"));
        assert_eq!(messages("recovery/src/offline/export.rs", "let now = Instant::now();").len(), 1);
    }

    #[test]
    fn datadir_and_migration_lie_below_the_server() {
        let may_use = |user: &str, used: &str| {
            let manifest = format!("[dependencies]\nkontiki-{used}.workspace = true");
            messages(&format!("{user}/Cargo.toml"), &manifest).is_empty()
        };
        for (higher, lower) in [("migration", "datadir"), ("server", "migration"), ("server", "datadir")] {
            assert!(may_use(higher, lower) && !may_use(lower, higher), "{higher} and {lower}");
        }
        for file in ["datadir/src/lib.rs", "migration/src/import/mod.rs"] {
            assert_eq!(messages(file, "fs::remove_file(path)?;").len(), 1, "{file}");
        }
    }

    #[test]
    fn io_is_rejected_outside_io_modules_and_tests() {
        let check = |path: &str, text: &str, expected: usize| {
            assert_eq!(messages(path, text).len(), expected, "{path}: {text}");
        };
        check("raft/src/log.rs", "use std::collections::HashMap;", 1);
        check("raft/src/log.rs", "// not a HashMap", 0);
        check("raft/src/log.rs", "#[cfg(test)]\nmod tests { use std::fs; }", 0);
        check("storage/src/wal/writer.rs", "use glommio::io::DmaFile;", 1);
        check("server/src/runtime/uring/mod.rs", "use glommio::io::DmaFile;", 0);
        check("server/src/version.rs", "glommio::executor().yield_now().await;", 1);
        check("server/src/version.rs", "let now = Instant::now();", 0);
        check("storage/src/pager/file.rs", "use memmap2::Mmap;", 0);
        check("net/src/h2/stream.rs", "let now = Instant::now();", 1);
        check("service/src/dispatcher/tests/node.rs", "let now = Instant::now();", 0);
        check("service/src/dispatcher/tests.rs", "let now = Instant::now();", 0);
        check("backup/src/target.rs", "fs::remove_file(path)?;", 1);
        check("backup/src/target.rs", "self.store.delete(&location).await?;", 1);
        check("backup/src/target.rs", "self.store.put(&location, bytes).await?;", 1);
        check("backup/src/deletion.rs", "store.delete(location).await?;", 0);
        check("cli/src/man.rs", "let file = File::create(path)?;", 1);
        check("cli/src/man.rs", "let file = NewFile::create(path, overwrite)?;", 0);
        check("cli/src/man.rs", "fs::write(path, page)?;", 1);
        check("cli/src/utl/export.rs", "temporary.persist(path)?;", 1);
        check("cli/src/chart/mod.rs", "#[cfg(test)]\nmod tests;\nfs::rename(a, b)?;", 1);
    }

    #[test]
    fn every_listed_io_module_exists() {
        for module in IO_MODULES {
            assert!(crate::root().join(module).is_file(), "{module} does not exist; remove it from the list");
        }
    }
}
