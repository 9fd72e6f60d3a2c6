//! Finds the name of a Kubernetes pod from one of its paths, without a request to Kubernetes.
//!
//! The kubelet keeps a pod's mounts below `pods/UID`, and that id tells an administrator nothing. The name of
//! the pod's log directory has both the id and the name. Logs and warnings use the result.

use std::path::Path;

/// Each kubelet has a directory `NAMESPACE_NAME_UID` here for each of its pods.
const LOGS_DIRECTORY: &str = "/var/log/pods";

/// Describes the pod whose directory `pods/UID` contains `path`.
pub(crate) fn owning(path: &Path) -> Option<String> {
    let (_, rest) = path.to_str()?.split_once("/pods/")?;
    let mut logs = std::fs::read_dir(LOGS_DIRECTORY).ok()?.flatten();
    logs.find_map(|entry| describe(entry.file_name().to_str()?, rest.split('/').next()?))
}

/// Returns `None` unless `log_name`, of the form `NAMESPACE_NAME_UID`, belongs to the pod `uid`.
fn describe(log_name: &str, uid: &str) -> Option<String> {
    let (namespace, name) = log_name.strip_suffix(uid)?.strip_suffix('_')?.split_once('_')?;
    Some(format!("the pod {namespace}/{name}"))
}
