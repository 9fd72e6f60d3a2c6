//! Servers that receive alerts by HTTP and by SMTP.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

#[derive(Default)]
struct Mailbox {
    messages: Mutex<Vec<String>>,
    refuses: AtomicBool,
}

/// A server that keeps each message with its headers. Dropping it ends the server.
pub struct Inbox {
    listener: TcpListener,
    mailbox: Arc<Mailbox>,
}

impl Inbox {
    /// Takes requests for any path.
    #[must_use]
    pub fn http(listener: TcpListener) -> Self {
        Self::start(listener, receive_request)
    }

    /// Takes mail for any recipient. It offers a login, but no TLS.
    #[must_use]
    pub fn smtp(listener: TcpListener) -> Self {
        Self::start(listener, receive_mail)
    }

    fn start(listener: TcpListener, receive: fn(&TcpStream, &Mailbox) -> io::Result<()>) -> Self {
        let mailbox = Arc::<Mailbox>::default();
        let (accepting, filled) = (listener.try_clone().unwrap(), Arc::clone(&mailbox));
        std::thread::spawn(move || {
            while let Ok((stream, _)) = accepting.accept() {
                let filled = Arc::clone(&filled);
                std::thread::spawn(move || receive(&stream, &filled));
            }
        });
        Self { listener, mailbox }
    }

    /// Where the server listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.listener.local_addr().unwrap()
    }

    /// Makes the HTTP server answer with status 503, or ends that.
    pub fn refuse(&self, refuses: bool) {
        self.mailbox.refuses.store(refuses, Ordering::Relaxed);
    }

    /// Removes and returns the messages so far.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.mailbox.messages.lock().unwrap())
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        let _ = rustix::net::shutdown(&self.listener, rustix::net::Shutdown::Both);
    }
}

fn read_through(reader: &mut BufReader<&TcpStream>, end: &str) -> io::Result<String> {
    let mut text = String::new();
    while !text.ends_with(end) {
        if reader.read_line(&mut text)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(text)
}

fn receive_request(mut stream: &TcpStream, mailbox: &Mailbox) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let mut text = read_through(&mut reader, "\r\n\r\n")?;
    let length = text
        .lines()
        .find_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok());
    reader.take(length.unwrap_or(0)).read_to_string(&mut text)?;
    if mailbox.refuses.load(Ordering::Relaxed) {
        return stream.write_all(b"HTTP/1.0 503 Later\r\n\r\n");
    }
    mailbox.messages.lock().unwrap().push(text);
    stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n")
}

fn receive_mail(mut stream: &TcpStream, mailbox: &Mailbox) -> io::Result<()> {
    let (mut reader, mut text) = (BufReader::new(stream), String::new());
    stream.write_all(b"220 inbox\r\n")?;
    loop {
        let line = read_through(&mut reader, "\r\n")?;
        text += &line;
        let answer = match line.get(..4) {
            Some("EHLO") => "250-inbox\r\n250 AUTH PLAIN",
            Some("DATA") => {
                stream.write_all(b"354 go on\r\n")?;
                text += &read_through(&mut reader, "\r\n.\r\n")?;
                mailbox.messages.lock().unwrap().push(std::mem::take(&mut text));
                "250 kept"
            }
            Some("QUIT") => "221 bye",
            _ => "250 OK",
        };
        write!(stream, "{answer}\r\n")?;
    }
}
