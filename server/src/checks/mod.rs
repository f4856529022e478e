//! The checks that an operator runs before a member starts.
//!
//! [`dry_run()`] repeats the checks of [startup](crate::lifecycle) without opening a port or changing a file, and adds
//! those of the certificates. [`check_migration`] also finds out whether a running etcd member can be switched to
//! Kontiki. The commands `kontiki check-config` and `kontiki migrate check` print their results. A running member uses
//! nothing in this module.

mod certificate_check;
mod dry_run;
mod etcd_probe;
mod migrate_check;

pub use certificate_check::CertificateProblem;
pub use dry_run::{DryRun, dry_run};
pub use etcd_probe::EtcdProbe;
pub use migrate_check::{CheckResult, CheckStatus, ReportCheck, check_migration};
