//! Collects the lab's results. It prints and saves each row at once, so that an interrupted run keeps its
//! finished rows.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::meter::Costs;
use crate::clock::{Clock as _, SystemClock};
use crate::report::{Document, HostUse, JobReport, table};
use crate::{Error, Result, files};

/// The reports of all filesystems so far.
#[derive(Debug, Default)]
pub struct Results {
    json: Option<PathBuf>,
    documents: Vec<(&'static str, Document)>,
    /// Why the measurement of a filesystem has stopped early.
    failures: BTreeMap<&'static str, String>,
}

impl Results {
    /// Empty results. Each new row is saved to `json`.
    #[must_use]
    pub fn new(json: Option<PathBuf>) -> Self {
        Self {
            json,
            ..Self::default()
        }
    }

    /// Starts the report of a filesystem.
    pub fn begin(&mut self, system: &'static str) {
        self.documents
            .push((system, Document::new(&[], SystemClock.unix_ms())));
    }

    /// Adds a run of a row. `used` is what the hosts have used since their start.
    pub fn add(&mut self, system: &str, mut job: JobReport, costs: Costs, used: Vec<HostUse>) -> Result<()> {
        let Some((_, document)) = self.documents.iter_mut().find(|(name, _)| *name == system) else {
            return Ok(());
        };
        job.groupid = document.jobs.len() as u64;
        if let Some(extra) = &mut job.bramble_bench {
            extra.hosts = costs.hosts;
            extra.processor = costs.processor;
        }
        match job.failure() {
            None => println!(
                "{system:<15} {:<36} {:>12} /s",
                job.jobname,
                table::number(job.rate())
            ),
            Some(failure) => println!("{system:<15} {:<36} {:>12}    {failure}", job.jobname, "-"),
        }
        document.add_run(job);
        document.hosts = used;
        document.date(SystemClock.unix_ms());
        self.write()
    }

    /// Records and prints the error that has stopped the measurement of a filesystem.
    pub fn stop(&mut self, system: &'static str, error: &Error) {
        let failure = format!("the measurement of {system} stopped early: {error}");
        eprintln!("{failure}\n");
        // The full message was just printed.
        self.failures.insert(system, failure.lines().take(1).collect());
    }

    #[must_use]
    pub fn has_stopped(&self, system: &str) -> bool {
        self.failures.contains_key(system)
    }

    /// Prints the summary of a filesystem.
    pub fn end(&self, system: &str, minutes: f64) {
        let Some((_, document)) = self.documents.iter().find(|(name, _)| *name == system) else {
            return;
        };
        println!("\n{system}, in {minutes:.1} minutes:");
        if !document.jobs.is_empty() {
            println!("{}", table::summary(document).text());
        }
    }

    /// The reports, with the names of their filesystems.
    #[must_use]
    pub fn documents(&self) -> &[(&'static str, Document)] {
        &self.documents
    }

    /// Returns an error if the measurement of any filesystem stopped early.
    pub fn failure(self) -> Result<()> {
        if self.failures.is_empty() {
            return Ok(());
        }
        Err(Error::Usage(
            Vec::from_iter(self.failures.into_values()).join("\n"),
        ))
    }

    fn write(&self) -> Result<()> {
        let Some(path) = &self.json else { return Ok(()) };
        let all: BTreeMap<_, _> = self
            .documents
            .iter()
            .map(|(name, document)| (name, document))
            .collect();
        let json = serde_json::to_string_pretty(&all).map_err(|e| Error::Usage(e.to_string()))?;
        files::replace(path, &(json + "\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::Job;
    use crate::run::Outcome;
    use crate::stats::Stats;

    #[test]
    fn what_is_there_is_written_even_if_a_later_row_or_system_fails() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.json");
        let mut results = Results::new(Some(path.clone()));
        let job = |name: &str| Job {
            name: name.to_owned(),
            ..Job::default()
        };
        let names = |system: &str| -> Vec<String> {
            let all: BTreeMap<String, Document> = serde_json::from_str(&files::read(&path).unwrap()).unwrap();
            all[system].jobs.iter().map(|job| job.jobname.clone()).collect()
        };
        results.begin("one");
        let good = JobReport::new(0, &Outcome::new(job("good"), Stats::new().unwrap(), 0));
        let host = HostUse {
            sent_bytes: 5,
            ..HostUse::default()
        };
        results.add("one", good, Costs::default(), vec![host]).unwrap();
        assert_eq!(names("one"), ["good"]);
        let bad = Outcome::failed(job("bad"), Error::Usage("why".to_owned())).unwrap();
        results.begin("two");
        results.stop("two", &Error::Usage("does not start".to_owned()));
        results
            .add("one", JobReport::new(0, &bad), Costs::default(), vec![host])
            .unwrap();
        assert!(results.has_stopped("two") && !results.has_stopped("one"));
        assert_eq!(names("one"), ["good", "bad"]);
        assert_eq!(results.documents().len(), 2);
        let why = results.failure().unwrap_err().to_string();
        assert!(why.contains("two") && why.contains("does not start"), "{why}");
    }
}
