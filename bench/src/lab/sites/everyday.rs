//! Everyday jobs, made by the real programs: on the host that wrote the files, and on another one.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::SiteLab;
use crate::Result;
use crate::clock::{Clock as _, SystemClock};
use crate::lab::figures::Figures;

pub(super) const EVERYDAY_ROW: &str = "everyday";
pub(super) const EVERYDAY_PROGRAMS: [&str; 5] = ["file", "git", "python3", "rsync", "sqlite3"];

/// After this time, no kernel has a name in its cache. So it is when a person types a command.
const REST_TIME: Duration = Duration::from_millis(4200);

/// Makes the originals outside of the measured filesystem. Each input then is a directory of `$SOURCE`.
const MAKE_SOURCE: &str = r#"mkdir -p "$SOURCE"; cd "$SOURCE"
    mkdir -p empty tree/site flat/files python photos/uploads database
    for copy in $(seq "$COPIES"); do
        cp -a /usr/share/wordpress "tree/site/$copy"
        for photo in $(seq 40); do head -c 500K /dev/urandom >"photos/uploads/$copy-$photo.jpg"; done
    done
    tar -cf site.tar -C tree site
    cp -a tree repository; cd repository
    git init -q; git config user.name lab; git config user.email lab@localhost; git config gc.auto 0
    git add .; git commit -qm site; git gc -q; cd ..
    (cd flat/files; seq $((20000 * COPIES)) | xargs touch)
    mkdir -p python/release/lib; cp -a /usr/lib/python3.* python/release/lib; ln -s release python/current
    sqlite3 database/db "create table t(x);
        with recursive n(i) as (select 1 union all select i + 1 from n where i < 90000 * $COPIES)
        insert into t select hex(randomblob(96)) from n""#;

struct EverydayJob {
    name: &'static str,
    /// The directory of `$SOURCE` in whose copy the job runs.
    input: &'static str,
    /// The second host needs a new copy.
    changes_input: bool,
    script: &'static str,
}

const fn read_only(name: &'static str, input: &'static str, script: &'static str) -> EverydayJob {
    EverydayJob {
        name,
        input,
        changes_input: false,
        script,
    }
}

const fn change(name: &'static str, input: &'static str, script: &'static str) -> EverydayJob {
    EverydayJob {
        changes_input: true,
        ..read_only(name, input, script)
    }
}

#[rustfmt::skip]
const EVERYDAY_JOBS: [EverydayJob; 25] = [
    read_only("find", "tree", "find site -name '*.php'"),
    read_only("du", "tree", "du -s site"),
    read_only("ls -lR", "tree", "ls -lR site"),
    read_only("grep -r", "tree", "grep -rl wp_die site"),
    // tar reads no file if it writes to /dev/null.
    read_only("tar -c", "tree", "tar -c site | wc -c"),
    read_only("md5sum", "tree", "find site -type f -exec md5sum {} +"),
    read_only("rsync without changes", "tree", r#"rsync -a "$SOURCE/tree/site/" site"#),
    change("chown -R", "tree", "chown -Rh 1000 site"),
    change("sed -i", "tree", "sed -i s/wp_die/wp_end/ site/*/wp-admin/*.php"),
    change("mv of directories", "tree", "for at in site/*; do mv $at/wp-includes/blocks/*/ $at/wp-admin/css; done"),
    change("cp -a inside", "tree", "for at in site/*; do cp -a $at/wp-includes/js $at/copy; done"),
    change("rm -r", "tree", "rm -r site"),
    read_only("git status", "repository", "git --no-optional-locks status --short"),
    change("git commit", "repository", "for file in site/*/*.php; do echo >>$file; done; git commit -qam edit"),
    change("git clone", "empty", r#"git clone -q "$SOURCE/repository" clone"#),
    change("cp -a", "empty", r#"cp -a "$SOURCE/tree/site" ."#),
    change("tar -x", "empty", r#"tar -xf "$SOURCE/site.tar""#),
    change("rsync", "empty", r#"rsync -a "$SOURCE/tree/site" ."#),
    change("appends", "empty", "for line in $(seq $((2000 * COPIES))); do echo $line >>log; done"),
    change("dd of 4 KiB", "empty", r#"dd if="$SOURCE/database/db" of=copy bs=4k status=none"#),
    read_only("ls -l of many files", "flat", "ls -l files"),
    read_only("start of Python", "python",
        "PYTHONHOME=$PWD/current python3 -B -c 'import argparse, asyncio, http.server, json, logging, unittest'"),
    read_only("media scan", "photos", "file --mime-type -P bytes=65536 uploads/*"),
    read_only("cat of photos", "photos", "cat uploads/* | wc -c"),
    read_only("SQLite searches", "database", r#"yes "select count(*) from t where x like '%XYZ%';" | head -n 5 | sqlite3 db"#),
];

/// Runs scripts in the row's directory.
struct EverydayShell<'a> {
    lab: &'a SiteLab<'a>,
    paths: &'a [PathBuf],
    source: &'a Path,
}

impl EverydayShell<'_> {
    /// Returns the duration in milliseconds, without the start of the shell.
    fn run(&self, host: usize, script: &str) -> Result<f64> {
        let (host, directory) = self.lab.on_host(host, self.paths);
        let (source, directory, copies) = (
            self.source.display(),
            directory.display(),
            self.lab.options.copies,
        );
        // A bind mount, as a container has it.
        let script = format!(
            "export PATH=/usr/bin:/bin LC_ALL=C SOURCE='{source}' COPIES={copies}
             mkdir -p /run/everyday; mount --bind '{directory}' /run/everyday; cd /run/everyday\n{script}"
        );
        host.timed_sh_ms(&script)
    }

    /// Host 1 makes a new copy of an input, as quickly as this machine can.
    fn renew(&self, input: &str) -> Result<()> {
        self.lab.without_limits(|| {
            let copy = format!(r#"rm -rf input; cp -a "$SOURCE/{input}" input"#);
            self.run(0, &format!("{copy}; [ ! -d input/.git ] || git -C input status"))?;
            self.lab.sync_all(0)
        })
    }

    fn rest(&self) -> Result<()> {
        let end_of_rest = SystemClock.now() + REST_TIME;
        self.lab.without_limits(|| self.lab.wait_for_quiet())?;
        SystemClock.sleep(end_of_rest.saturating_sub(SystemClock.now()));
        Ok(())
    }

    /// Returns the duration in milliseconds.
    fn run_job(&self, job: &EverydayJob, host: usize) -> Result<f64> {
        self.run(host, &format!("cd input\ntimed() {{ {}; }}", job.script))
    }
}

/// Calls `measure` for each selected job.
fn for_each_job(
    lab: &SiteLab,
    paths: &[PathBuf],
    mut measure: impl FnMut(&EverydayShell, &EverydayJob) -> Result<()>,
) -> Result<()> {
    let source = lab.hosts.janitor().dir().join("everyday");
    let shell = EverydayShell {
        lab,
        paths,
        source: &source,
    };
    for job in EVERYDAY_JOBS.iter().filter(|job| lab.is_selected(job.name)) {
        if !source.exists() {
            shell.run(0, MAKE_SOURCE)?;
        }
        // An earlier job would leave its pages and leases behind.
        shell.renew(job.input)?;
        measure(&shell, job)?;
    }
    Ok(())
}

pub(super) fn measure(lab: &SiteLab, paths: &[PathBuf], figures: &mut Figures) -> Result<()> {
    for_each_job(lab, paths, |shell, job| {
        for (host, ending) in [(0, ""), (1, ", another host")] {
            if host > 0 && job.changes_input {
                shell.renew(job.input)?;
            }
            shell.rest()?;
            let name = format!("{}{ending}", job.name);
            lab.add_with_counts(figures, &name, host, || shell.run_job(job, host))?;
        }
        Ok(())
    })
}

/// Only on the host that has never seen the files, which has no caches to wait for.
pub(super) fn measure_costs(lab: &SiteLab, paths: &[PathBuf], figures: &mut Figures) -> Result<()> {
    for_each_job(lab, paths, |shell, job| {
        // Host 1 returns the leases of its copy meanwhile. Otherwise, host 2 would ask for each file in some runs.
        shell.rest()?;
        lab.add_costs(figures, job.name, 1, || shell.run_job(job, 1).map(drop))
    })
}
