//! Ten visitors at the virtual address, who read one page after the other.

use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use crate::net::in_netns;

use super::{Home, VIP};

const VISITORS: usize = 10;
/// A visitor reloads a page that takes longer.
const RELOAD_TIME: Duration = Duration::from_secs(2);
const ERROR_PAUSE: Duration = Duration::from_millis(250);

/// Keeps a process of the web server in a query, as a real page does on a Pi.
pub const SLOW_PAGE: &str = "<?php
$db = new mysqli(getenv('DB_HOST'), getenv('DB_USER'), getenv('DB_PASSWORD'), 'test');
echo $db->query('select \"the end\", sleep(0.4) from wp_posts limit 1')->fetch_row()[0];";

/// All machines have the clock of the real one.
pub fn now_s() -> f64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64()
}

fn read_page() -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&format!("{VIP}:80").parse().unwrap(), RELOAD_TIME)?;
    stream.set_read_timeout(Some(RELOAD_TIME))?;
    stream.write_all(format!("GET /slow.php HTTP/1.0\r\nHost: {VIP}\r\n\r\n").as_bytes())?;
    let mut page = String::new();
    stream.read_to_string(&mut page)?;
    Ok(page)
}

/// Has the visitor and the time of each page. The visitors leave when this is dropped.
pub struct Visitors(Arc<Mutex<Vec<(usize, f64)>>>);

impl Visitors {
    pub fn arrive(home: &Home) -> Self {
        let visitors = Self(Arc::default());
        for visitor in 0..VISITORS {
            let (pages, switch) = (Arc::downgrade(&visitors.0), home.switch.clone());
            let visit = move || loop {
                let is_whole = read_page().is_ok_and(|page| page.ends_with("the end"));
                let Some(pages) = pages.upgrade() else { return };
                pages.lock().unwrap().extend(is_whole.then(|| (visitor, now_s())));
                drop(pages);
                if !is_whole {
                    std::thread::sleep(ERROR_PAUSE);
                }
            };
            std::thread::spawn(move || in_netns(&switch, visit));
        }
        visitors
    }

    /// The longest time without any page since `begun_s`, and the longest time between two pages of one visitor.
    pub fn gaps_s(&self, begun_s: f64) -> [f64; 2] {
        let pages = self.0.lock().unwrap();
        let gap_s = |only: Option<usize>| {
            let own = pages
                .iter()
                .filter(|(visitor, at_s)| *at_s > begun_s && only.is_none_or(|only| only == *visitor));
            let times_s = Vec::from_iter(
                [begun_s]
                    .into_iter()
                    .chain(own.map(|(_, at_s)| *at_s))
                    .chain([now_s()]),
            );
            times_s
                .windows(2)
                .map(|pair| pair[1] - pair[0])
                .fold(0.0, f64::max)
        };
        [
            gap_s(None),
            (0..VISITORS).map(Some).map(gap_s).fold(0.0, f64::max),
        ]
    }

    /// Whether no visitor had to reload in the last `time_s`.
    pub fn are_served(&self, time_s: f64) -> bool {
        self.gaps_s(now_s() - time_s)[1] < RELOAD_TIME.as_secs_f64()
    }
}
