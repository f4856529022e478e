//! Says which PersistentVolumes an undo leaves missing, or without the claim through which Pods reach their data.
//!
//! A volume is bound to the UID of its claim. If the claim is deleted and created again, the new one therefore gets an
//! empty volume or none, and the application runs without its data although every object exists.

use std::collections::{BTreeMap, BTreeSet};

use ::backup::{KeyState, SavedKey};
use bytes::Bytes;
use storage::shell;

use super::advice::{Advice, Remarks};
use super::cluster_history::{Cluster, is_denied};
use super::error::UndoError;
use super::plan::{Action, Step};
use super::reading::Reading;
use crate::kubernetes::{self, Metadata};
use crate::output::printable;

/// Returns the remarks about the volumes of the PersistentVolumeClaims among `steps`.
pub(super) async fn check(
    cluster: &mut Cluster<'_>,
    reading: &Reading,
    advice: &Advice<'_>,
    steps: &[Step],
) -> Result<Remarks, UndoError> {
    let mut remarks = Remarks::default();
    let volumes =
        claimed_volumes(cluster, reading, advice.selection.kubernetes_root(), steps, &mut remarks).await?;
    let restored: BTreeMap<&Bytes, Option<SavedKey>> =
        steps.iter().filter(|step| is_restored(step)).map(|step| (&step.key, step.saved)).collect();
    let (mut missing, mut detached, mut commands) = (String::new(), String::new(), BTreeSet::new());
    for (key, kept) in volumes {
        let name = printable(&key);
        let found = match restored.get(&key) {
            Some(Some(saved)) => Ok(Some(reading.saved.value(saved)?)),
            _ => cluster.get(key.clone(), 0).await.map(|kv| kv.map(|kv| kv.value)),
        };
        let value = match found {
            Ok(Some(value)) if !kubernetes::is_terminating(&value) => Some(value),
            Ok(_) => {
                missing += &format!("\n  {name}");
                continue;
            }
            Err(error) if is_denied(&error) => None,
            Err(error) => return Err(error.into()),
        };
        let value = value.filter(|value| Metadata::of(value).is_some());
        if value.is_none() {
            remarks
                .warnings
                .push(format!("The command cannot check the volume {name}, because it cannot read it."));
        }
        if let Some(kept) = kept.filter(|kept| kept.lacks_volume(value.as_deref())) {
            detached += &format!("\n  {name}, which belonged to {}", printable(kept.key));
            let point = kept.point(reading).map_or("N".to_owned(), |point| point.to_string());
            commands.insert(
                advice.command(format_args!("--exact-key {} --to-revision {point}", shell::word(kept.key))),
            );
        }
    }
    if !missing.is_empty() {
        let point = reading.point.map_or(String::new(), |point| format!(" --to-revision {point}"));
        let command = advice.command(format_args!("--exact-key KEY{point}"));
        remarks.omissions.add(format!(
            "These PersistentVolumes of the claims are missing or terminating:{missing}\nWith the reclaim policy \
             Delete, their data is deleted too, and no backup of etcd has it. If the storage still exists, run \
             `{command}`, and set the policy to Retain before you start the controller manager."
        ));
    }
    if !detached.is_empty() {
        let sentence = format!(
            "These PersistentVolumes have the old data, but stay detached, because their claims have been created \
             again:{detached}\nTo attach them, stop the Pods that use the new claims, and set the reclaim policy of \
             the new volumes to Retain, so that their data stays too. Then run this"
        );
        remarks.omissions.add_commands(&sentence, commands);
    }
    Ok(remarks)
}

/// Returns the key of the volume of each wanted claim, together with the claim that the cluster keeps in its place, if
/// any. Adds a remark for each claim that cannot be compared, or whose replacement releases a volume.
async fn claimed_volumes<'a>(
    cluster: &mut Cluster<'_>,
    reading: &Reading,
    root: &str,
    steps: &'a [Step],
    remarks: &mut Remarks,
) -> Result<BTreeMap<Bytes, Option<KeptClaim<'a>>>, UndoError> {
    let mut volumes = BTreeMap::new();
    for step in steps.iter().filter(|step| kubernetes::is_claim(root, &step.key)) {
        let Some(saved) = step.saved.filter(|_| is_restored(step) || step.action == Action::KeepChanged)
        else {
            continue;
        };
        let old = Claim::of(root, &reading.saved.value(&saved)?);
        let live = match step.action {
            Action::KeepChanged | Action::Replace => cluster.get(step.key.clone(), 0).await?,
            _ => None,
        };
        let is_created_again = live.as_ref().is_some_and(|kv| kv.create_revision != saved.create_revision);
        let live = live.and_then(|kv| Claim::of(root, &kv.value));
        let name = printable(&step.key);
        match (step.action, old, live) {
            (Action::KeepChanged, Some(old), Some(live)) if old != live => {
                let Some(volume) = old.volume else { continue };
                let names_the_volume = live.volume.as_ref() == Some(&volume);
                volumes.insert(
                    volume,
                    Some(KeptClaim { key: &step.key, saved, old_uid: old.uid, names_the_volume }),
                );
            }
            (Action::KeepChanged, None, _) | (Action::KeepChanged, _, None) if is_created_again => {
                remarks.omissions.add(format!(
                    "The claim {name} has been created again, and may have another volume than the one with its data. \
                     The command cannot read it, so look for a Released volume with `kubectl get persistentvolumes`."
                ));
            }
            (Action::KeepChanged, ..) | (_, None, _) => {}
            (_, Some(old), live) => {
                if let Some(new) =
                    live.and_then(|live| live.volume).filter(|new| Some(new) != old.volume.as_ref())
                {
                    remarks.warnings.push(format!(
                        "Replacing {name} releases its present volume, {}. If you need the data on that volume, first \
                         set its reclaim policy to Retain.",
                        printable(&new)
                    ));
                }
                if let Some(volume) = old.volume {
                    volumes.entry(volume).or_default();
                }
            }
        }
    }
    Ok(volumes)
}

fn is_restored(step: &Step) -> bool {
    step.action.puts() || step.action == Action::KeepEqual
}

/// The parts of a PersistentVolumeClaim that decide which data it leads to.
#[derive(PartialEq, Eq)]
struct Claim {
    uid: String,
    /// The key of the volume, unless the claim is unbound.
    volume: Option<Bytes>,
}

impl Claim {
    /// Returns `None` if `value` cannot be read.
    fn of(root: &str, value: &[u8]) -> Option<Claim> {
        Some(Claim { uid: Metadata::of(value)?.uid, volume: kubernetes::claimed_volume(root, value) })
    }
}

/// A claim that stays in the cluster, although it has another UID or another volume than the wanted version.
struct KeptClaim<'a> {
    key: &'a Bytes,
    /// The wanted version.
    saved: SavedKey,
    old_uid: String,
    /// Whether the claim in the cluster asks for the volume of the wanted version.
    names_the_volume: bool,
}

impl KeptClaim<'_> {
    /// Returns whether the claim cannot get the old volume, whose value is `volume` unless that cannot be read. A claim
    /// that names the volume still waits for as long as the volume refers to the old UID.
    fn lacks_volume(&self, volume: Option<&[u8]>) -> bool {
        !self.names_the_volume
            || volume.is_none_or(|volume| kubernetes::bound_claim_uid(volume).as_ref() == Some(&self.old_uid))
    }

    /// Returns a revision at which the source has the old claim and Kubernetes was not deleting it, if there is one.
    fn point(&self, reading: &Reading) -> Option<i64> {
        if self.saved.state != KeyState::Active {
            return reading.last_active(&self.saved).map(|(_, last)| last);
        }
        let is_old_claim = |(key, version): &(Bytes, Option<SavedKey>)| {
            key == self.key
                && version.is_some_and(|version| version.create_revision == self.saved.create_revision)
        };
        let deletion =
            reading.saved.deletions.iter().find(|(_, deletion)| deletion.keys.iter().any(is_old_claim));
        Some(reading.point.or(deletion.map(|(revision, _)| revision - 1)).unwrap_or(reading.last_revision))
    }
}
