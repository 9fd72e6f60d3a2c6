//! Lets fio run the jobs that it can express, so that a user gets the published figures with a tool that he trusts.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;

use super::command::run;
use super::database::Bench;
use crate::job::{Job, Kind};
use crate::report::{Document, Extra, JobReport};
use crate::run::Observer as _;
use crate::{Error, Result};

/// What the lab's own engine always does. Without `refill_buffers`, fio writes nearly the same block again and again,
/// which a filesystem with compression would shrink.
const FIXED_OPTIONS: [&str; 5] = [
    "--ioengine=psync",
    "--thread",
    "--fallocate=none",
    "--group_reporting",
    "--refill_buffers",
];

/// Whether fio does the same work for this job as the lab's own engine.
pub fn can_run(job: &Job) -> bool {
    job.kind == Kind::Blocks && job.tree.is_none()
}

/// Runs `job` once. Its clones use `directories` in turn.
pub fn measure(bench: &Bench, job: &Job, directories: &[PathBuf]) -> Result<JobReport> {
    let fio = |more: &[&str]| {
        let mut command = Command::new("timeout");
        command.args(["-k", "5", &bench.limit.as_secs().to_string(), "fio"]);
        run(command.args(more).args(arguments(job, directories)))
    };
    // A run of its own writes the files, so that their cost does not count for the job.
    bench.meter.prepares(job);
    fio(&["--create_only=1"])?;
    bench.meter.begins(job);
    let printed = fio(&["--output-format=json"]);
    bench.meter.ended(job);
    report_of(job, &printed?)
}

fn arguments(job: &Job, directories: &[PathBuf]) -> Vec<OsString> {
    let directories = Vec::from_iter(directories.iter().map(|path| path.as_os_str()));
    let mut directory = OsString::from("--directory=");
    directory.push(directories.join(":".as_ref()));
    let mut arguments = vec![format!("--name={}", job.name).into(), directory];
    arguments.extend(FIXED_OPTIONS.map(OsString::from));
    arguments.extend(job.options.iter().map(|(key, value)| match value.as_str() {
        "" => format!("--{key}").into(),
        value => format!("--{key}={value}").into(),
    }));
    arguments
}

/// Reads what `fio --output-format=json` has printed.
pub fn read_report(printed: &str) -> Result<Document> {
    // fio prints its notes before the report.
    let json = printed.find('{').map_or(printed, |start| &printed[start..]);
    serde_json::from_str(json).map_err(|source| Error::Report {
        path: "the output of fio".into(),
        source,
    })
}

fn report_of(job: &Job, printed: &str) -> Result<JobReport> {
    let document = read_report(printed)?;
    let missing = || Error::Usage(format!("fio's report lacks the job {}", job.name));
    Ok(JobReport {
        bramble_bench: Some(Extra {
            clones: job.clones,
            ..Extra::default()
        }),
        ..document.job(&job.name).ok_or_else(missing)?.clone()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(options: &str) -> Job {
        crate::job::parse("test", &format!("[pages]\n{options}"))
            .unwrap()
            .remove(0)
    }

    #[test]
    fn fio_gets_the_options_of_the_job_and_all_directories() {
        let job = job("rw=randwrite\nsize=8m\nruntime=3\ntime_based");
        let line = arguments(&job, &["/a".into(), "/b".into()]).join(" ".as_ref());
        let line = line.to_str().unwrap();
        assert!(line.starts_with("--name=pages --directory=/a:/b "), "{line}");
        assert!(
            line.ends_with(" --rw=randwrite --size=8m --runtime=3 --time_based"),
            "{line}"
        );
    }

    #[test]
    fn fio_runs_only_what_it_knows() {
        assert!(can_run(&job("size=1m")));
        assert!(!can_run(&job("ioengine=replacefile")));
        assert!(!can_run(&job("size=1m\ntree=shared")));
    }

    #[test]
    fn a_report_is_found_behind_the_notes_of_fio() {
        let job = job("size=1m");
        let printed = r#"note: a file is short
            {"fio version": "fio-3.33", "jobs": [{"jobname": "pages", "write": {"iops": 480.5}}]}"#;
        assert_eq!(report_of(&job, printed).unwrap().known_rate(), Some(480.5));
        let error = report_of(&job, r#"{"fio version": "fio-3.33"}"#).unwrap_err();
        assert!(error.to_string().contains("lacks the job pages"), "{error}");
    }
}
