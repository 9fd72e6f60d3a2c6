//! Says whether a machine can start a service without a download.

use serde_json::Value;

use crate::services::list;

/// The names of an item in Docker's list of images. A digest stands without its repository.
pub(crate) fn names(image: &Value) -> impl Iterator<Item = String> {
    let names = list(&image["RepoTags"]).iter().chain(list(&image["RepoDigests"]));
    let names = names.chain([&image["Id"]]).filter_map(Value::as_str);
    names.filter(|name| !name.starts_with('<')).map(canonical)
}

/// Whether `names`, from [`crate::DockerSocket::image_names`], has the image of a service. A service that pins a digest
/// does not start from another image with the same tag.
#[must_use]
pub fn has_image(names: &[String], image: &str) -> bool {
    names.contains(&canonical(image))
}

fn canonical(image: &str) -> String {
    if let Some((_, digest)) = image.split_once('@') {
        return digest.into();
    }
    let name = image
        .trim_start_matches("docker.io/")
        .trim_start_matches("library/");
    // A colon before the last slash belongs to the port of a registry.
    let has_tag = name.rsplit('/').next().is_some_and(|last| last.contains(':'));
    format!("{name}{}", if has_tag { "" } else { ":latest" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pinned_digest_decides_before_the_tag() {
        let names = Vec::from_iter(names(&serde_json::json!({
            "Id": "sha256:1",
            "RepoTags": ["mariadb:11.4", "nas:5000/site:latest"],
            "RepoDigests": ["mariadb@sha256:2"],
        })));
        for (image, is_there) in [
            ("mariadb:11.4", true),
            ("docker.io/library/mariadb:11.4", true),
            ("mariadb:11@sha256:2", true),
            ("nas:5000/site", true),
            ("sha256:1", true),
            ("mariadb:11.4@sha256:3", false),
            ("mariadb", false),
        ] {
            assert_eq!(has_image(&names, image), is_there, "{image}");
        }
    }
}
