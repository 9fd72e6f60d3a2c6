//! NATS JetStream appends to an open log, and saves the position of its consumer in a second file. It syncs neither.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use bramble_tests::wait_for;

use super::{BackgroundScript, DATABASE, FailoverSite, PATIENCE};

const CONSUMER: &str = r#"{"stream_name":"s","config":{"durable_name":"c","ack_policy":"explicit"}}"#;

/// Shorter than the two minutes between the server's PINGs, which would renew it.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);
/// A server that has just started can drop a request for a message.
const PULL_TIMEOUT: Duration = Duration::from_secs(10);
const DELIVERY_TIME_MAX: Duration = Duration::from_secs(60);

/// A server, and one client.
struct NatsQueue {
    stream: BufReader<TcpStream>,
    _server: BackgroundScript,
}

impl NatsQueue {
    fn start(site: &FailoverSite<'_>, dir: &Path) -> Self {
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let command = format!(
            "exec nats-server -js -sd . -a 127.0.0.1 -p {} -l /dev/null",
            address.port()
        );
        let server = BackgroundScript::start(site.cluster, dir, &command);
        let stream = wait_for("NATS", PATIENCE, || TcpStream::connect(address).ok());
        write!(
            &stream,
            "CONNECT {{\"verbose\":false,\"headers\":true}}\r\nSUB inbox 1\r\n"
        )
        .unwrap();
        Self {
            stream: BufReader::new(stream),
            _server: server,
        }
    }

    /// Returns the subject for an answer, if there is one, and the text. Like a real client, it repeats an unanswered request.
    fn request(&mut self, subject: &str, text: &str, timeout: Duration) -> (Option<String>, String) {
        self.stream.get_ref().set_read_timeout(Some(timeout)).unwrap();
        wait_for(subject, PATIENCE, || self.request_once(subject, text))
    }

    fn request_once(&mut self, subject: &str, text: &str) -> Option<(Option<String>, String)> {
        write!(
            self.stream.get_ref(),
            "PUB {subject} inbox {}\r\n{text}\r\n",
            text.len()
        )
        .unwrap();
        loop {
            let mut line = String::new();
            assert!(self.stream.read_line(&mut line).ok()? > 0, "NATS has ended");
            let words = Vec::from_iter(line.split_whitespace());
            match words[..] {
                ["PING"] => write!(self.stream.get_ref(), "PONG\r\n").unwrap(),
                ["MSG" | "HMSG", .., len] => {
                    let mut body = vec![0; len.parse::<usize>().unwrap() + 2];
                    self.stream.read_exact(&mut body).unwrap();
                    let answer = words.iter().find(|word| word.starts_with("$JS.ACK"));
                    return Some((
                        answer.map(|word| (*word).to_owned()),
                        String::from_utf8(body).unwrap(),
                    ));
                }
                _ => {}
            }
        }
    }

    fn command(&mut self, subject: &str, text: &str) {
        let (_, answer) = self.request(subject, text, COMMAND_TIMEOUT);
        assert!(!answer.contains("\"error\""), "{subject}: {answer}");
    }

    /// Takes and acknowledges the next message.
    fn consume(&mut self) -> Option<String> {
        let (answer, text) = self.request(
            "$JS.API.CONSUMER.MSG.NEXT.s.c",
            r#"{"batch":1,"expires":2000000000}"#,
            PULL_TIMEOUT,
        );
        self.request(&answer?, "+ACK", COMMAND_TIMEOUT);
        Some(text)
    }
}

/// Returns how many of five new messages the consumer gets from the successor.
pub(super) fn new_messages_after_failover(site: &FailoverSite<'_>) -> usize {
    let [here, there] = site.directory("nats");
    let _database = BackgroundScript::start(site.cluster, &here, DATABASE);
    let mut first = NatsQueue::start(site, &here);
    first.command("$JS.API.STREAM.CREATE.s", r#"{"name":"s","subjects":["events"]}"#);
    first.command("$JS.API.CONSUMER.DURABLE.CREATE.s.c", CONSUMER);
    for _ in 0..80 {
        first.command("events", "old");
        first.consume().unwrap();
        sleep(Duration::from_millis(100));
    }
    site.after_cut(|| {
        let mut second = NatsQueue::start(site, &there);
        (0..5).for_each(|number| second.command("events", &format!("new {number}")));
        // A request expires without a message while the server waits for its files.
        let (begun, mut delivered) = (Instant::now(), BTreeSet::new());
        while delivered.len() < 5 && begun.elapsed() < DELIVERY_TIME_MAX {
            delivered.extend(second.consume().filter(|text| text.starts_with("new")));
        }
        delivered.len()
    })
}
