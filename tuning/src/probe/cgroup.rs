//! Finds the control groups whose limits apply to this process.

/// Returns the directories of the process's cgroup and of its ancestors that may limit the resource of
/// `controller`, for both cgroup versions. `membership` is the content of `/proc/self/cgroup`.
///
/// Some of the directories may not exist. Inside a container, the limit of the process's own cgroup is often
/// found at the root.
pub(crate) fn directories(membership: &str, controller: &str) -> Vec<String> {
    let mut directories = Vec::new();
    for line in membership.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { continue };
        if !controllers.is_empty() && !controllers.split(',').any(|name| name == controller) {
            continue;
        }
        // In v1, a hierarchy is mounted under the names of all its controllers, or of one of them.
        let roots = match controllers {
            "" => vec![String::new()],
            _ => vec![format!("/{controllers}"), format!("/{controller}")],
        };
        let paths = std::iter::successors(Some(path.trim_end_matches('/')), |path| {
            path.rsplit_once('/').map(|(parent, _)| parent)
        });
        for path in paths {
            directories.extend(roots.iter().map(|root| format!("/sys/fs/cgroup{root}{path}")));
        }
    }
    directories
}
