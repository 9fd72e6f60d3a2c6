//! Chooses the trees and the lines of a round.
//!
//! Many changes must be pending together to reach a limit, and a single call then often meets it. So a line mixes commands
//! for the whole tree with commands for one file.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, RngExt as _};

pub(super) const TREE_FILES_MAX: usize = 5000;
const TREE_FILES_MIN: usize = 5;
const TREE_BYTES_MAX: usize = 8 << 20;
/// The time of the files in the first release.
const RELEASE_TIME_S: u64 = 1_000_000_000;

/// Each command succeeds in each state, and its result depends on no clock and on no order of a directory.
///
/// `RELEASE` is one of two versions of the tree `site`, outside the mount.
/// Each family has a weight. Quick commands weigh more, or git and `sed -i` would take nearly all the time.
const TREE_COMMAND_FAMILIES: [(u32, &[&str]); 6] = [
    // These change the bytes of all files in place.
    (
        2,
        &[
            "cp -r RELEASE/. site",
            "cp -a RELEASE/. site",
            "rsync -rI --inplace RELEASE/ site",
            "tar -xmf RELEASE.tar --overwrite --no-same-owner --no-same-permissions -C site",
            "echo SIZE | tee -a $(find site -type f)",
            "echo SIZE | tee $(find site -type f)",
        ],
    ),
    // These change only the lengths.
    (
        4,
        &[
            "find site -type f -exec truncate -s 0 {} +",
            "find site -type f -exec truncate -s SIZE {} +",
            "find site -type f -exec truncate -s -1 {} +",
            // No command of coreutils truncates a file without a close, which hastens the commit.
            "find site -type f -exec perl -e 'truncate $_, (-s) >> 1 or die for @ARGV' {} +",
        ],
    ),
    // These replace all files.
    (
        1,
        &[
            "tar -xf RELEASE.tar -C site",
            "rsync -aI --delete RELEASE/ site",
            "rm -r site && cp -r RELEASE site",
            "cp -r RELEASE new && mv site old && mv new site && rm -r old",
            "find site -type f -exec sed -i s/a/b/ {} +",
        ],
    ),
    // These change attributes.
    (
        3,
        &[
            "chmod -R MODE site",
            "chown -R SIZE:33 site",
            "find site -type f -exec touch -d @SIZE {} +",
        ],
    ),
    // These make or remove a second tree.
    (
        1,
        &[
            "rm -rf copy && cp -a site copy",
            "rm -rf copy && cp -al site copy",
            "rm -rf copy site/DIRECTORY && rsync -r --ignore-existing RELEASE/ site",
            "mkdir -p copy && mv site copy/moved && mv copy/moved site",
            "tar -cf archive.tar --sort=name --mtime=@0 --numeric-owner site",
        ],
    ),
    // Without `read-tree`, git would skip files by their times.
    (
        1,
        &[
            "git read-tree --empty && git add -A site && git commit -q --allow-empty -m SIZE && git rev-parse HEAD",
            "git read-tree HEAD && git checkout-index -af",
            "git gc -q",
        ],
    ),
];

/// `FILE` is an original name in the tree.
const FILE_COMMANDS: [&str; 6] = [
    "rm -f site/FILE",
    "rm archive.tar && cp RELEASE.tar archive.tar",
    "echo SIZE >note && mv note archive.tar",
    "echo SIZE >note && mv note site/index",
    "ln -sfn FILE site/link",
    ": >site/index",
];

/// Comes before each script.
pub(super) const ENVIRONMENT: &str = "umask 022; export LC_ALL=C GIT_CONFIG_GLOBAL=/dev/null GIT_CONFIG_NOSYSTEM=1 \
    GIT_AUTHOR_DATE='@0 +0000' GIT_COMMITTER_DATE='@0 +0000'";
const FIRST_LINE: &str = "cp -r RELEASE site && cp RELEASE.tar archive.tar && git init -q --template= && \
    git config gc.auto 0 && git config user.name tester && git config user.email tester@localhost && \
    git commit -q --allow-empty -m first";

/// Prints all that must be equal on both filesystems. Only times that a command has set are comparable.
pub(super) const LISTING: &str = "
    find . -name .git -prune -o -type d -printf '%p %m %U:%G\\n' -o -printf '%p %y %m %U:%G %n %s %l' \\
        \\( -newermt @1500000000 -printf '\\n' -o -printf ' %T@\\n' \\) | sort
    find . -name .git -prune -o -type f -exec cksum {} + | sort -k 3
    git fsck --no-dangling; git log --format=%H";

pub(super) struct ShellLine {
    pub node: usize,
    pub script: String,
    /// Whether a sync of the whole mount follows.
    pub syncs: bool,
}

#[derive(Debug)]
pub(super) struct RoundShape {
    files: usize,
    directories: usize,
    file_bytes_max: usize,
}

impl RoundShape {
    pub(super) fn choose(rng: &mut StdRng, files_max: usize) -> Self {
        // Limits are mostly powers of two, or close to one. Small trees cost little, but reach few of them.
        let exponents = Vec::from_iter(2..=files_max.ilog2());
        let power = 1_usize << exponents.choose_weighted(rng, |exponent| *exponent).unwrap();
        let files = rng
            .random_range(power * 3 / 4..=power * 5 / 4)
            .clamp(TREE_FILES_MIN, files_max);
        Self {
            files,
            directories: files.div_ceil(1 << rng.random_range(3..12)),
            file_bytes_max: (1 << rng.random_range(3..20)).min(TREE_BYTES_MAX / files),
        }
    }

    fn file_name(&self, number: usize) -> String {
        format!("d{}/f{number}", number % self.directories)
    }

    /// Writes the trees `0` and `1`. They have the same names, and other bytes.
    pub(super) fn write_releases(&self, rng: &mut StdRng, dir: &Path) {
        for version in 0..2 {
            let top = dir.join(version.to_string());
            for number in 0..self.directories {
                fs::create_dir_all(top.join(format!("d{number}"))).unwrap();
            }
            for name in (0..self.files)
                .map(|number| self.file_name(number))
                .chain(["index".into()])
            {
                let mut bytes = vec![0; rng.random_range(0..=self.file_bytes_max)];
                rng.fill_bytes(&mut bytes);
                fs::write(top.join(&name), bytes).unwrap();
                let time = UNIX_EPOCH + Duration::from_secs(RELEASE_TIME_S + version);
                File::open(top.join(name)).unwrap().set_modified(time).unwrap();
            }
            bramble_tests::sh(&top, &format!("tar -cf ../{version}.tar ."));
        }
    }

    pub(super) fn choose_lines(&self, rng: &mut StdRng, releases: &Path, nodes: usize) -> Vec<ShellLine> {
        let (mut node, move_chance) = (rng.random_range(0..nodes), *[0.0, 0.0, 0.5].choose(rng).unwrap());
        let mut lines = vec![ShellLine {
            node,
            script: self.fill_in(rng, FIRST_LINE, releases),
            syncs: true,
        }];
        // Large trees get fewer lines, so that they leave time for other rounds.
        for _ in 0..(12_000 / self.files).min(10) {
            if rng.random_bool(move_chance) {
                node = rng.random_range(0..nodes);
            }
            let mut chain = Vec::new();
            for _ in 0..rng.random_range(1..=3) {
                let (_, family) = TREE_COMMAND_FAMILIES
                    .choose_weighted(rng, |(weight, _)| *weight)
                    .unwrap();
                let command = family.choose(rng).unwrap();
                chain.push(self.fill_in(rng, command, releases));
                for _ in 0..rng.random_range(0..=2) {
                    let command = FILE_COMMANDS.choose(rng).unwrap();
                    chain.push(self.fill_in(rng, command, releases));
                }
            }
            lines.push(ShellLine {
                node,
                script: chain.join(" && "),
                syncs: rng.random_bool(0.75),
            });
        }
        lines
    }

    fn fill_in(&self, rng: &mut StdRng, command: &str, releases: &Path) -> String {
        let release = releases.join(rng.random_range(0..2).to_string());
        command
            .replace("FILE", &self.file_name(rng.random_range(0..self.files)))
            .replace(
                "DIRECTORY",
                &format!("d{}", rng.random_range(0..self.directories)),
            )
            .replace("SIZE", &rng.random_range(0..=self.file_bytes_max).to_string())
            .replace("MODE", ["g+w", "go-w", "o-r", "a+rX"].choose(rng).unwrap())
            .replace("RELEASE", release.to_str().unwrap())
    }
}
