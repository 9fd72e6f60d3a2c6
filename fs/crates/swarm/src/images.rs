//! Says whether a machine has the image of a service, so that it could start the service without a download.
//!
//! One image has several spellings, such as `mariadb` and `docker.io/library/mariadb:latest`. So the names of
//! the machine's images and the name in the service are both brought into one form, and then compared.

use crate::api;

/// Returns the tags, the digests and the id of an image, each in the form of [`canonical`].
pub(crate) fn names(image: &api::Image) -> impl Iterator<Item = String> {
    let names = image.repo_tags.iter().chain(&image.repo_digests).chain(&image.id);
    // Docker lists `<none>` in place of a missing tag or digest.
    names
        .filter(|name| !name.starts_with('<'))
        .map(|name| canonical(name))
}

/// Whether `names`, from [`crate::DockerSocket::image_names`], has the image of a service. A service that
/// pins a digest does not start from another image with the same tag.
#[must_use]
pub fn has_image(names: &[String], image: &str) -> bool {
    names.contains(&canonical(image))
}

/// Returns the digest alone if the name has one. Otherwise returns `NAME:TAG`, without Docker Hub's prefixes.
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
        let image: api::Image = serde_json::from_value(serde_json::json!({
            "Id": "sha256:1",
            "RepoTags": ["mariadb:11.4", "nas:5000/site:latest"],
            "RepoDigests": ["mariadb@sha256:2"],
        }))
        .unwrap();
        let names = Vec::from_iter(names(&image));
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
