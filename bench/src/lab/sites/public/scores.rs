//! Reads the results of the public benchmarks from what their programs print.

use crate::lab::figures::mib;
use crate::lab::fio::read_report;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Score {
    /// The figure that users publish. More is better.
    pub rate: f64,
    /// What the daemons' processor time is divided by: transactions, calls, files, or MiB.
    pub operations: f64,
}

/// The number after `label`, in the first line that begins with it. A time in seconds may end with its unit.
fn number_after(printed: &str, label: &str) -> Option<f64> {
    let rest = printed
        .lines()
        .find_map(|line| line.trim_start().strip_prefix(label))?;
    rest.split_whitespace().next()?.trim_end_matches('s').parse().ok()
}

/// The rows below the line that begins with `heading`, as words.
fn table_below<'a>(printed: &'a str, heading: &str) -> Vec<Vec<&'a str>> {
    printed
        .lines()
        .skip_while(|line| !line.trim_start().starts_with(heading))
        .skip(1)
        .take_while(|line| !line.is_empty())
        .map(|line| line.split_whitespace().collect())
        .collect()
}

pub(super) fn pgbench(printed: &str) -> Option<Score> {
    Some(Score {
        rate: number_after(printed, "tps =")?,
        operations: number_after(printed, "number of transactions actually processed:")?,
    })
}

/// Counts the reads and the writes, but not the syncs between them.
pub(super) fn sysbench(printed: &str) -> Option<Score> {
    let rate = number_after(printed, "reads/s:")? + number_after(printed, "writes/s:")?;
    let seconds = number_after(printed, "total time:")?;
    Some(Score {
        rate,
        operations: rate * seconds,
    })
}

pub(super) fn fs_mark(printed: &str) -> Option<Score> {
    let table = table_below(printed, "FSUse%");
    let [_, files, _, files_per_s, _] = table.first()?[..] else {
        return None;
    };
    Some(Score {
        rate: files_per_s.parse().ok()?,
        operations: files.parse().ok()?,
    })
}

pub(super) fn dbench(printed: &str) -> Option<Score> {
    // dbench first warms up for a fifth of its time. It does not count those calls, but the daemons have worked for them.
    const WITH_WARM_UP: f64 = 1.2;

    let calls: f64 = table_below(printed, "Operation")
        .iter()
        .filter_map(|row| row.get(1)?.parse::<f64>().ok())
        .sum();
    Some(Score {
        rate: number_after(printed, "Throughput")?,
        operations: calls * WITH_WARM_UP,
    })
}

pub(super) fn fio_iops(printed: &str) -> Option<Score> {
    let job = read_report(printed).ok()?.jobs.pop()?;
    Some(Score {
        rate: job.read.iops + job.write.iops,
        operations: (job.read.total_ios + job.write.total_ios) as f64,
    })
}

pub(super) fn fio_mib(printed: &str) -> Option<Score> {
    let job = read_report(printed).ok()?.jobs.pop()?;
    Some(Score {
        rate: mib(job.read.bw_bytes + job.write.bw_bytes),
        operations: mib(job.read.io_bytes + job.write.io_bytes),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    type Reader = fn(&str) -> Option<Score>;

    const FIO: &str = r#"note: a file is short
        {"fio version": "fio-3.33", "jobs": [{"jobname": "job",
         "write": {"iops": 8.0, "total_ios": 16, "bw_bytes": 4194304, "io_bytes": 8388608}}]}"#;

    /// A reader, an output, and its rate and operations.
    const OUTPUTS: [(Reader, &str, f64, f64); 6] = [
        (
            pgbench,
            "number of clients: 4\nnumber of transactions actually processed: 4020\ntps = 502.5 (without initial connection time)\n",
            502.5,
            4020.0,
        ),
        (
            sysbench,
            "File operations:\n    reads/s:   120.0\n    writes/s:   80.0\n    fsyncs/s:  256.5\n\n    total time:  1.5000s\n",
            200.0,
            300.0,
        ),
        (
            fs_mark,
            "#  fs_mark  -n  20\n\nFSUse%  Count  Size  Files/sec  App Overhead\n    69  20  51200  278.5  243\n",
            278.5,
            20.0,
        ),
        (
            dbench,
            "   0  cleanup  1 sec\n\n Operation  Count  AvgLat  MaxLat\n ------\n Close  30  0.0  0.1\n Flush  20  1.9  7.9\n\n\
             Throughput 12.5 MB/sec  2 clients  2 procs\n",
            12.5,
            60.0,
        ),
        (fio_iops, FIO, 8.0, 16.0),
        (fio_mib, FIO, 4.0, 8.0),
    ];

    #[test]
    fn each_program_gives_its_rate_and_its_operations() {
        for (read, printed, rate, operations) in OUTPUTS {
            assert_eq!(read(printed), Some(Score { rate, operations }), "{printed}");
        }
    }

    #[test]
    fn a_program_that_has_ended_early_has_no_score() {
        for (read, printed, ..) in OUTPUTS {
            let first_line = printed.lines().next().unwrap();
            assert_eq!(read(first_line), None, "{printed}");
        }
    }
}
