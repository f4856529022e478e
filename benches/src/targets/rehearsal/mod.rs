//! Measures `kontiki migrate prepare --follow` beside an etcd that receives Kubernetes' updates.
//!
//! [`lag`] shows whether the command keeps up with etcd, and [`impact`] how much it slows etcd down.

pub(crate) mod impact;
pub(crate) mod lag;

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use kontiki_benches::streams::UpdatePlan;

/// The load of the part `updates` of `cargo xtask bench`, without its compactions.
const UPDATES: UpdatePlan = UpdatePlan {
    prefix: "/registry/pods/default/",
    objects: 2_800,
    value_len: 4096,
    connections: 70,
    streams: 4,
    watch: false,
    compaction_interval: None,
};

fn write_report(path: &Path, text: &str) -> Result<()> {
    println!("\n{text}");
    fs::write(path, text).with_context(|| format!("cannot write the report {}", path.display()))
}
