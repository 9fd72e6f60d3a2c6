//! The advice that `bramble import` prints on how the containers find their files afterwards: the lines for
//! the stack file, which is Docker's description of the services and their mounts.

use std::path::Path;

use super::target::ImportTarget;

/// The advice after an import into the volume `name`.
pub(super) fn for_volume(name: &str) -> String {
    format!(
        "In the stack file, give the service the volume in place of the old directory:

    services:
      SERVICE:
        volumes:
          - {name}:/PATH/IN/THE/CONTAINER
    volumes:
      {name}:
        name: {name}
        driver: bramble
"
    )
}

/// The advice after an import into a directory. `source` is a directory of this machine, or `SERVER:/VOLUME`.
pub(super) fn for_directory(source: &Path, target: &ImportTarget) -> String {
    let new = target.tree.name.display();
    let mount = target.filesystem.name.display();
    let mut text = format!(
        "In the stack file, bind mounts need this directory, or one below it:

    volumes:
      - {new}:/PATH/IN/THE/CONTAINER
"
    );

    if let Some(old_mount) = mount_point_for(source, &target.path) {
        text += &format!(
            "
Or keep the stack file, and mount Bramble at {} in place of {mount}. GLUSTERFS.md has the steps.
",
            old_mount.display()
        );
    }
    text
}

/// Where Bramble would have to be mounted so that `target`, a path in its filesystem, gets the old path
/// `source`. For example, `/mnt/old/a/b` and `a/b` give `/mnt/old`. `None` if there is no such directory, or
/// only `/`.
fn mount_point_for<'a>(source: &'a Path, target: &Path) -> Option<&'a Path> {
    let mount = source.ancestors().nth(target.components().count())?;
    (source.is_absolute() && mount.parent().is_some() && mount.join(target) == source).then_some(mount)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_paths_can_stay_if_they_end_like_the_new_ones() {
        let mount = |source, target| mount_point_for(Path::new(source), Path::new(target));
        assert_eq!(mount("/mnt/cluster", ""), Some(Path::new("/mnt/cluster")));
        assert_eq!(mount("/mnt/cluster/a/b", "a/b"), Some(Path::new("/mnt/cluster")));
        assert_eq!(
            (mount("/mnt/old/a", "b"), mount("/a", "a"), mount("pi-1:/gv0", "")),
            (None, None, None)
        );
    }
}
