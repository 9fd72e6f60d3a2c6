//! The tables and the page at the end of the lab.

use super::system::System;
use super::{Options, link};
use crate::report::compare::{self, Figure};
use crate::report::table::{self, Table};
use crate::report::{Document, HostUse, JobReport, html};
use crate::{Result, files};

const WRITTEN: Figure = Figure {
    name: "written to a device per operation",
    value: |job| job.per_operation(|host| host.written_bytes as f64),
    text: table::bytes,
};

const REQUESTS: Figure = Figure {
    name: "write requests to a device per operation",
    value: |job| job.per_operation(|host| host.write_requests as f64),
    text: table::number,
};

const ALL_CPU: Figure = Figure {
    name: "processor time of all nodes per operation",
    value: |job| ns_per_operation(job, nodes_seconds(job)?),
    text: table::time,
};

const CPU_WITH_BENCHMARK: Figure = Figure {
    name: "processor time of all nodes and the benchmark per operation",
    value: |job| {
        let processor = job.bramble_bench.as_ref()?.processor?;
        ns_per_operation(job, nodes_seconds(job)? + processor.benchmark_seconds)
    },
    text: table::time,
};

const MACHINE_CPU: Figure = Figure {
    name: "processor time of the whole machine per operation",
    value: |job| ns_per_operation(job, job.bramble_bench.as_ref()?.processor?.machine_seconds),
    text: table::time,
};

fn nodes_seconds(job: &JobReport) -> Option<f64> {
    let hosts = &job.bramble_bench.as_ref()?.hosts;
    hosts.iter().map(|host| host.cpu_seconds).reduce(|a, b| a + b)
}

fn ns_per_operation(job: &JobReport, seconds: f64) -> Option<f64> {
    (job.operations() > 0).then(|| seconds * 1e9 / job.operations() as f64)
}

const FUSE_REQUESTS: Figure = Figure {
    name: "FUSE requests per operation",
    value: |job| {
        let requests = job.per_operation(|host| host.fuse_requests as f64);
        requests.filter(|requests| *requests > 0.0)
    },
    text: table::number,
};

const CPU: Figure = Figure {
    name: "processor time of a node per operation",
    value: |job| job.per_operation(|host| host.cpu_seconds * 1e9),
    text: table::time,
};

/// Prints the tables, and writes the page.
pub fn report(options: &Options, documents: &[(&str, Document)]) -> Result<()> {
    let reports: Vec<html::NamedReport> = documents
        .iter()
        .map(|(name, document)| (*name, document))
        .collect();
    let pairs = pairs(&reports);
    let figures = [
        compare::RATE,
        compare::WAIT_P50,
        compare::WAIT_P99,
        WRITTEN,
        REQUESTS,
        CPU,
        ALL_CPU,
        CPU_WITH_BENCHMARK,
        MACHINE_CPU,
        FUSE_REQUESTS,
        MEMORY,
    ];
    let mut tables: Vec<Table> = figures
        .iter()
        .map(|figure| figure.table(&reports, &pairs))
        .collect();
    tables.push(link::table(&reports, &options.link));
    tables.push(host_table(documents));
    let medians = match options.runs {
        1 => String::new(),
        runs => format!(
            "Medians of {runs} runs. ± is half the distance between the lowest and the highest value.\n\n"
        ),
    };
    print!("{medians}");
    for table in tables.iter().filter(|table| table.rows().len() > 1) {
        println!("{}", table.text());
    }
    for (name, document) in documents {
        for failure in document.failures() {
            println!("{name} {failure}");
        }
    }
    if let Some(path) = &options.html {
        let note = format!(
            "Device: {:?}; links: {}; {} s a job. {medians}",
            options.device_kind, options.link, options.seconds
        );
        let tables: Vec<_> = tables.iter().collect();
        files::write(path, &html::page("Lab", &note, &tables, &reports))?;
    }
    Ok(())
}

/// Pairs that compare Bramble with each other filesystem, or each filesystem with the first one if Bramble is
/// missing.
fn pairs(reports: &[html::NamedReport]) -> Vec<(usize, usize)> {
    match reports
        .iter()
        .position(|(name, _)| *name == System::Bramble.name())
    {
        Some(bramble) => (0..reports.len())
            .filter(|index| *index != bramble)
            .map(|index| (bramble, index))
            .collect(),
        None => compare::to_first(reports),
    }
}

const MEMORY: Figure = Figure {
    name: "peak memory of a node so far",
    value: |job| {
        let hosts = &job.bramble_bench.as_ref()?.hosts;
        hosts
            .iter()
            .map(|host| host.memory_peak_bytes as f64)
            .reduce(f64::max)
    },
    text: table::bytes,
};

fn host_table(documents: &[(&str, Document)]) -> Table {
    let mut table = Table::new([
        "host, since its daemons started",
        "memory",
        "peak",
        "processor",
        "written",
        "write requests",
        "flushes",
        "read",
        "read requests",
        "sent",
        "received",
    ]);
    for (name, document) in documents {
        for (i, host) in document.hosts.iter().enumerate() {
            table.row(host_cells(&format!("{name} {}", i + 1), host));
        }
    }
    table
}

fn host_cells(name: &str, host: &HostUse) -> [String; 11] {
    [
        name.to_owned(),
        table::bytes(host.memory_bytes as f64),
        table::bytes(host.memory_peak_bytes as f64),
        format!("{:.1} s", host.cpu_seconds),
        table::bytes(host.written_bytes as f64),
        table::grouped(host.write_requests),
        table::grouped(host.flushes),
        table::bytes(host.read_bytes as f64),
        table::grouped(host.read_requests),
        table::bytes(host.sent_bytes as f64),
        table::bytes(host.received_bytes as f64),
    ]
}
