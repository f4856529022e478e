//! Keeps an undo from writing objects that Kubernetes would delete again, and says what else it cannot bring back.
//!
//! Kubernetes deletes an object that has a finalizer in two writes. The first marks it as *terminating*, and the second
//! removes the key. The version before the deletion is therefore of no use, and the one before the mark is needed. An
//! object is also deleted again if its [`Container`] is terminating.

use std::collections::{BTreeMap, BTreeSet};

use ::backup::KeyState;
use bytes::Bytes;
use storage::shell;

use super::advice::{Advice, Remarks};
use super::cluster_history::{Cluster, is_denied};
use super::error::UndoError;
use super::plan::{Action, Step};
use super::reading::Reading;
use super::{services, volumes};
use crate::kubernetes::{self, Container, Metadata, Unreadable};
use crate::output::{counted, printable};

const STOP_CONTROLLERS: &str = "Stop kube-controller-manager on every control plane node before the keys are written, \
    and start it again afterwards. It may otherwise delete the restored objects again. With kubeadm, move \
    kube-controller-manager.yaml out of /etc/kubernetes/manifests, and back.";

/// The state that a container has after the undo.
enum ContainerState {
    Active,
    Absent,
    /// The container is terminating, and this command, if one is known, brings it back with its objects.
    Terminating(Option<String>),
    /// The user may not read the container, or the command cannot decode it.
    Unknown,
}

/// Skips the `steps` whose objects would come back into a terminating container, and explains all skipped objects.
pub(super) async fn check(
    cluster: Cluster<'_>,
    reading: &Reading,
    advice: &Advice<'_>,
    steps: &mut [Step],
) -> Result<Remarks, UndoError> {
    let root = advice.selection.kubernetes_root();
    let mut check = Check { cluster, reading, advice, root, remarks: Remarks::default() };
    let containers = check.containers(steps).await?;
    check.skip_terminating(&containers, steps);
    let volumes = volumes::check(&mut check.cluster, reading, advice, steps).await?;
    let services = services::check(&mut check.cluster, reading, root, steps).await?;
    for Remarks { omissions, warnings } in [volumes, services] {
        check.remarks.omissions.extend(omissions);
        check.remarks.warnings.extend(warnings);
    }
    check.warn(&containers, steps)?;
    steps.sort_by(|a, b| (a.action, &a.key).cmp(&(b.action, &b.key)));
    Ok(check.remarks)
}

struct Check<'a> {
    cluster: Cluster<'a>,
    reading: &'a Reading,
    advice: &'a Advice<'a>,
    root: &'a str,
    remarks: Remarks,
}

impl Check<'_> {
    /// Returns the state of each container of the objects that the operator wants written.
    async fn containers(&mut self, steps: &[Step]) -> Result<BTreeMap<Container, ContainerState>, UndoError> {
        let wanted: BTreeMap<&Bytes, &Step> =
            steps.iter().filter(|step| is_wanted(step)).map(|step| (&step.key, step)).collect();
        let all: BTreeSet<Container> =
            wanted.keys().flat_map(|key| Container::all_of(self.root, key)).collect();
        let mut states = BTreeMap::new();
        for container in all {
            let state = match wanted.get(&container.key(self.root)).and_then(|step| step.saved) {
                Some(saved) if saved.state == KeyState::Active => ContainerState::Active,
                Some(saved) => match self.live_state(&container).await? {
                    ContainerState::Active => ContainerState::Active,
                    _ => ContainerState::Terminating(self.reading.last_active(&saved).map(|(_, last)| {
                        self.advice.command(format_args!("{} --to-revision {last}", self.flags(&container)))
                    })),
                },
                None => self.live_state(&container).await?,
            };
            states.insert(container, state);
        }
        Ok(states)
    }

    /// Returns the state that `container` has now. If it is terminating, follows its versions back to an active one.
    async fn live_state(&mut self, container: &Container) -> Result<ContainerState, UndoError> {
        let key = container.key(self.root);
        let mut version = match self.cluster.get(key.clone(), 0).await {
            Ok(None) => return Ok(ContainerState::Absent),
            Ok(Some(kv)) if Metadata::of(&kv.value).is_none() => return Ok(ContainerState::Unknown),
            Ok(Some(kv)) if !kubernetes::is_terminating(&kv.value) => return Ok(ContainerState::Active),
            Ok(Some(kv)) => kv,
            Err(error) if is_denied(&error) => return Ok(ContainerState::Unknown),
            Err(error) => return Err(error.into()),
        };
        while version.version > 1 {
            let revision = version.mod_revision - 1;
            // The usual failure is that the revision has been compacted.
            let Ok(Some(earlier)) = self.cluster.get(key.clone(), revision).await else { break };
            if !kubernetes::is_terminating(&earlier.value) {
                let flags = format_args!("{} --to-revision {revision}", self.flags(container));
                return Ok(ContainerState::Terminating(Some(self.advice.command_without_source(flags))));
            }
            version = earlier;
        }
        Ok(ContainerState::Terminating(None))
    }

    /// Returns the flags that select `container` and its objects.
    fn flags(&self, container: &Container) -> String {
        match container {
            Container::Namespace(name) => format!("--kubernetes-namespace {}", shell::word(name)),
            Container::Definition { group, resource } => format!(
                "--exact-key {} --prefix {}",
                shell::word(container.key(self.root)),
                shell::word(format!("{}{group}/{resource}/", self.root))
            ),
        }
    }

    fn skip_terminating(&mut self, containers: &BTreeMap<Container, ContainerState>, steps: &mut [Step]) {
        let (mut commands, mut objects, mut unknown) = (BTreeSet::new(), Vec::new(), BTreeSet::new());
        for step in steps.iter_mut().filter(|step| is_wanted(step)) {
            let terminating = Container::all_of(self.root, &step.key).into_iter().find_map(|container| {
                let ContainerState::Terminating(command) = &containers[&container] else { return None };
                Some((container.key(self.root), command))
            });
            if let Some((key, command)) = terminating {
                if step.action != Action::SkipTerminating {
                    step.action = Action::SkipInTerminating;
                }
                match command {
                    Some(command) => commands.insert(command.clone()),
                    None => unknown.insert(key),
                };
            } else if step.action == Action::SkipTerminating {
                if let Some(revisions) = step.saved.and_then(|saved| self.reading.last_active(&saved)) {
                    objects.push((revisions, step.key.clone()));
                } else {
                    unknown.insert(step.key.clone());
                }
            }
        }
        commands.extend(common_points(objects).into_iter().map(|(point, keys)| {
            let keys: String = keys.iter().map(|key| format!("--exact-key {} ", shell::word(key))).collect();
            self.advice.command(format_args!("{keys}--to-revision {point}"))
        }));
        if !commands.is_empty() {
            let sentence = "Kubernetes would delete the skipped objects again. To get them back as they were before \
                            their deletion began, run this";
            self.remarks.omissions.add_commands(sentence, commands);
        }
        if let Some(first) = unknown.first() {
            self.remarks.omissions.add(format!(
                "The history that was read has only terminating versions of {}. Find an earlier one in a backup, as with \
                 `kontiki history {} --from URL`, and give that backup or an older snapshot file with --from, and the \
                 revision with --to-revision.",
                counted(unknown.len() as u64, "object"),
                shell::word(first)
            ));
        }
    }

    /// Warns of what cannot be checked, and of the controller manager.
    fn warn(
        &mut self,
        containers: &BTreeMap<Container, ContainerState>,
        steps: &[Step],
    ) -> Result<(), UndoError> {
        let (mut has_objects, mut unreadable, mut outside) = (false, BTreeMap::new(), 0);
        for step in steps.iter().filter(|step| step.action.puts() || step.action == Action::Delete) {
            let is_inside = step.key.starts_with(self.root.as_bytes());
            has_objects |= is_inside;
            let Some(saved) = &step.saved else { continue };
            let value = self.reading.saved.value(saved)?;
            if let Some(reason) =
                Unreadable::of(&value).filter(|_| is_inside || kubernetes::has_magic(&value))
            {
                *unreadable.entry(reason).or_default() += 1;
            } else if !is_inside && Metadata::of(&value).is_some_and(|metadata| !metadata.uid.is_empty()) {
                outside += 1;
            }
        }
        has_objects |= outside > 0 || !unreadable.is_empty();
        let mut warnings = Vec::new();
        for (reason, count) in unreadable {
            warnings.push(format!(
                "{}, which the command cannot check. One that had a finalizer may come back terminating, and be \
                 deleted again. Check them with kubectl, and choose an earlier --to-revision then.",
                reason.describe(&counted(count, "object"))
            ));
        }
        if outside > 0 {
            warnings.push(format!(
                "The command cannot check the namespaces of {} outside {}. Give the --etcd-prefix of kube-apiserver \
                 with --kubernetes-prefix.",
                counted(outside, "object"),
                self.root
            ));
        }
        for (container, state) in containers {
            let key = printable(&container.key(self.root));
            match state {
                ContainerState::Absent => warnings.push(format!(
                    "The cluster lacks {key}, to which some of the objects belong. To bring it back, run `{}`.",
                    self.advice.command(format_args!("{}", self.flags(container)))
                )),
                ContainerState::Unknown => warnings.push(format!(
                    "The command cannot check whether {key} is terminating, because it is encrypted or in an unknown \
                     encoding, or because the user may not read it."
                )),
                _ => {}
            }
        }
        if has_objects {
            warnings.push(STOP_CONTROLLERS.to_owned());
        }
        self.remarks.warnings.extend(warnings);
        Ok(())
    }
}

/// Returns whether the operator wants the version of `step` written, whether or not it is terminating.
fn is_wanted(step: &Step) -> bool {
    step.action.puts() || step.action == Action::SkipTerminating
}

/// Takes the first and the last revision at which each key can be restored, and returns as few revisions as possible,
/// each with the keys that it restores.
fn common_points(mut keys: Vec<((i64, i64), Bytes)>) -> Vec<(i64, Vec<Bytes>)> {
    keys.sort_by_key(|((_, last), _)| *last);
    let mut points: Vec<(i64, Vec<Bytes>)> = Vec::new();
    for ((first, last), key) in keys {
        match points.last_mut() {
            Some((point, keys)) if first <= *point => keys.push(key),
            _ => points.push((last, vec![key])),
        }
    }
    points
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_share_a_point_only_if_it_has_the_last_active_version_of_each() {
        let keys = [((2, 20), "b"), ((3, 10), "a"), ((11, 30), "d"), ((10, 12), "c")];
        let points = common_points(keys.map(|(revisions, key)| (revisions, Bytes::from(key))).into());
        assert_eq!(points, [(10, vec!["a".into(), "c".into(), "b".into()]), (30, vec!["d".into()])]);
    }
}
