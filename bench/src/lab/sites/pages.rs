//! Three web servers with one database answer in turn, so that the machine's noise hits them alike.

use std::time::Duration;

use super::{SiteLab, timed_ms};
use crate::Result;
use crate::clock::{Clock as _, SystemClock};
use crate::lab::aged::in_parallel;
use crate::lab::figures::{Figures, percentile};
use crate::lab::web::{INTERVAL, WARM_TIME, add_site, open_site, wait_for_site};

pub(super) const PAGES_ROW: &str = "pages";
const SITE_NAMES: [&str; 3] = ["ext4", "bind mount", "root"];
/// The name, the time between two pages of a site, and the pages of a run.
const VISITORS: [(&str, Duration, u32); 2] = [("busy", INTERVAL, 60), ("quiet", Duration::from_secs(6), 12)];
const SETUP_TIME_MAX: Duration = Duration::from_secs(1800);

pub(super) fn measure(lab: &SiteLab, figures: &mut Figures) -> Result<()> {
    let host = lab.hosts.first()?;
    add_site(host, 0, &host.device_dir, true, SETUP_TIME_MAX)?;
    for site in [1, 2] {
        add_site(host, site, lab.system.mount(host), site == 1, SETUP_TIME_MAX)?;
    }
    lab.settle()?;
    // The thread stays in the network of the web servers.
    in_parallel([figures], |figures| {
        host.enter_clients_network()?;
        (0..3).for_each(wait_for_site);
        let time_ms = |site| timed_ms(|| open_site(site));
        let fuse_requests = || lab.hosts.used().map(|hosts| hosts[0].fuse_requests as f64);
        let count = |site| {
            let before = fuse_requests()?;
            time_ms(site)?;
            Ok(fuse_requests()? - before)
        };
        visit(INTERVAL, WARM_TIME.div_duration_f64(INTERVAL) as u32, time_ms)?;
        for (name, interval, pages) in VISITORS {
            let medians_ms =
                visit(interval, pages * lab.options.runs, time_ms)?.map(|times| percentile(times, 50));
            // Counting slows the requests, so it has its own pages.
            let requests = lab
                .hosts
                .count_fuse_requests(|| visit(interval, pages / 5, count))?;
            figures.add(&format!("{name} page: ext4, ms"), medians_ms[0]);
            for site in [1, 2] {
                let row = format!("{name} page, {}", SITE_NAMES[site]);
                figures.add(&format!("{row}: against ext4"), medians_ms[site] / medians_ms[0]);
                figures.add(
                    &format!("{row}: requests"),
                    requests[site].iter().sum::<f64>() / requests[site].len() as f64,
                );
            }
        }
        Ok(())
    })
    .map(drop)
}

/// Returns the figures of each site.
fn visit(interval: Duration, pages: u32, open: impl Fn(u16) -> Result<f64>) -> Result<[Vec<f64>; 3]> {
    let mut figures = [const { Vec::new() }; 3];
    for site in (0..3).cycle().take(3 * pages as usize) {
        let next = SystemClock.now() + interval / 3;
        figures[usize::from(site)].push(open(site)?);
        SystemClock.sleep(next.saturating_sub(SystemClock.now()));
    }
    Ok(figures)
}
