//! Names the pods of a kubelet, without a request to Kubernetes.

use std::path::Path;

/// Each kubelet has a directory `NAMESPACE_NAME_UID` here for each of its pods.
const LOGS_DIRECTORY: &str = "/var/log/pods";

/// Describes the pod whose directory `pods/UID` contains `path`.
pub(crate) fn owning(path: &Path) -> Option<String> {
    let (_, rest) = path.to_str()?.split_once("/pods/")?;
    let mut logs = std::fs::read_dir(LOGS_DIRECTORY).ok()?.flatten();
    logs.find_map(|entry| describe(entry.file_name().to_str()?, rest.split('/').next()?))
}

fn describe(log_name: &str, uid: &str) -> Option<String> {
    let (namespace, name) = log_name.strip_suffix(uid)?.strip_suffix('_')?.split_once('_')?;
    Some(format!("the pod {namespace}/{name}"))
}
