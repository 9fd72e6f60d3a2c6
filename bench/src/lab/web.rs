//! Measures WordPress: one visitor who opens the front page three times a second.
//!
//! The site's files are on the measured filesystem, and the web server reads them through a bind mount, as in a
//! container. The database is in memory, and the web server's processor time does not count.

use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use bramble_hosts::programs::{WORDPRESS_CONFIG, WORDPRESS_INSTALLER};

use super::command::{run, wait_for};
use super::database::Bench;
use super::host::Host;
use crate::clock::{Clock as _, SystemClock};
use crate::job::Job;
use crate::run::{Observer as _, Outcome};
use crate::stats::{LiveCounters, OperationKind, Recorder};
use crate::{Error, Result};

pub const JOB_NAME: &str = "web-page";
pub const SITE_PROGRAMS: [&str; 5] = ["mariadbd", "mariadb-install-db", "mariadb", "php", "apache2"];

/// Interval between two pages.
pub const INTERVAL: Duration = Duration::from_millis(333);
/// Pages are opened for this long before the measurement. Filesystems cache more for files that nobody has
/// changed for a while.
pub const WARM_TIME: Duration = Duration::from_secs(35);
const START_TIME_MAX: Duration = Duration::from_secs(20);
const ADDRESS: &str = "127.0.0.1:8080";
/// The sites have the ports from here on, but they all believe in [`ADDRESS`].
const FIRST_PORT: u16 = 8080;
const SITE: &str = "/run/lab-site";
const SOCKET: &str = "/run/lab-site.sock";

/// The row, as a job.
#[must_use]
pub fn job(time: Duration) -> Job {
    Job {
        name: JOB_NAME.to_owned(),
        runtime: Some(time),
        time_based: true,
        ..Job::default()
    }
}

/// Opens pages of the site on the first host.
pub fn pages(bench: &Bench) -> Result<Outcome> {
    let host = bench.hosts.first()?;
    // The host's programs listen in a network namespace of their own.
    std::thread::scope(|scope| {
        let visitor = scope.spawn(|| {
            host.enter_clients_network()?;
            bench.hosts.count_fuse_requests(|| visit(bench))
        });
        let lost = || Error::Usage("the thread that opens pages panicked".to_owned());
        visitor.join().map_err(|_| lost()).flatten()
    })
}

/// Creates a site, and starts its database and its web server. They run until the host is removed.
pub fn start_site(bench: &Bench) -> Result<()> {
    add_site(bench.hosts.first()?, 0, bench.mount, true, bench.limit)
}

/// All sites of a host share the database of site 0.
pub fn add_site(host: &Host, number: u16, mount: &Path, is_bound: bool, limit: Duration) -> Result<()> {
    let (files, port) = (mount.join(format!("wordpress{number}")), FIRST_PORT + number);
    let site = if is_bound {
        format!("{SITE}{number}")
    } else {
        files.display().to_string()
    };
    let script = format!(
        r#"
cp -rL /usr/share/wordpress {files}
mkdir -p {site} /run/lab-apache{number}
! {is_bound} || mount --bind {files} {site}
cat >{site}/wp-config.php <<'END'
{WORDPRESS_CONFIG}END
export DB_SOCKET={SOCKET}
if [ {number} = 0 ]; then
{install} >/dev/null
mariadbd --no-defaults --user=root --datadir=/run/lab-site-db --socket={SOCKET} --skip-networking \
    --pid-file=/run/lab-site-db.pid >>{log} 2>&1 </dev/null &
for _ in $(seq 100); do
    ! mariadb --socket={SOCKET} -e 'CREATE DATABASE IF NOT EXISTS test' 2>/dev/null || break
    sleep 0.2
done
(cd {site} && HTTP_HOST={ADDRESS} php) >>{log} 2>&1 <<'END'
{WORDPRESS_INSTALLER}END
fi
modules=/usr/lib/apache2/modules
cat >/run/lab-apache{number}/conf <<END
ServerRoot /run/lab-apache{number}
ServerName lab
PidFile /run/lab-apache{number}/pid
ErrorLog {log}
Listen 127.0.0.1:{port}
LoadModule mpm_prefork_module $modules/mod_mpm_prefork.so
LoadModule authz_core_module $modules/mod_authz_core.so
LoadModule dir_module $modules/mod_dir.so
LoadModule php_module $(echo $modules/libphp*.so)
User www-data
Group www-data
DocumentRoot {site}
DirectoryIndex index.php
<Directory {site}>
    AllowOverride All
    Require all granted
</Directory>
<FilesMatch \.php$>
    SetHandler application/x-httpd-php
</FilesMatch>
END
apache2 -X -f /run/lab-apache{number}/conf >>{log} 2>&1 </dev/null &
"#,
        install = bramble_hosts::install_mariadb!("--user=root --datadir=/run/lab-site-db --skip-test-db"),
        files = files.display(),
        log = host.log.display()
    );
    let limit = limit.as_secs().to_string();
    let mut command = host.client_command("timeout");
    run(command.args(["-k", "5", &limit, "/bin/sh", "-euc", &script])).map(drop)
}

/// Opens the front page until the time is over.
fn visit(bench: &Bench) -> Result<Outcome> {
    let job = job(bench.time);
    wait_for_site(0);
    let start = SystemClock.now();
    while SystemClock.now().saturating_sub(start) < WARM_TIME {
        at_intervals(open_page).map_err(Error::io("open a page of", SITE))?;
    }
    bench.meter.begins(&job);
    // The wait for quiet devices has interrupted the visits.
    open_page().map_err(Error::io("open a page of", SITE))?;
    bench.meter.restart()?;
    let live = LiveCounters::default();
    let mut recorder = Recorder::new(&SystemClock, &live)?;
    while recorder.elapsed() < bench.time {
        at_intervals(|| {
            recorder.step(|recorder| {
                recorder.timed(OperationKind::Read, 0, |_| open_page())?;
                Ok::<_, io::Error>(true)
            })
        })
        .map_err(Error::io("open a page of", SITE))?;
        bench.meter.runs(&job, recorder.elapsed(), &live);
    }
    let stats = recorder.finish();
    bench.meter.ended(&job);
    Ok(Outcome::new(job, stats, 0))
}

/// Calls `work`, and waits for the rest of the interval.
fn at_intervals<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<()> {
    let start = SystemClock.now();
    work()?;
    SystemClock.sleep(INTERVAL.saturating_sub(SystemClock.now().saturating_sub(start)));
    Ok(())
}

/// The server starts within seconds. Otherwise the next page shows its error.
pub fn wait_for_site(number: u16) {
    let _ = wait_for("the web server", START_TIME_MAX, || Ok(open_site(number).is_ok()));
}

fn open_page() -> io::Result<()> {
    open_site(0)
}

pub fn open_site(number: u16) -> io::Result<()> {
    let mut connection = TcpStream::connect(("127.0.0.1", FIRST_PORT + number))?;
    connection.set_read_timeout(Some(Duration::from_secs(60)))?;
    write!(connection, "GET / HTTP/1.0\r\nHost: {ADDRESS}\r\n\r\n")?;
    let mut page = String::new();
    connection.read_to_string(&mut page)?;
    if page.split(' ').nth(1) == Some("200") && page.contains("</html>") {
        return Ok(());
    }
    let first = page.lines().next().unwrap_or("an empty answer").to_owned();
    Err(io::Error::other(format!("the web server answered: {first}")))
}
