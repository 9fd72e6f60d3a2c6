//! Servers that receive alerts by HTTP and by SMTP.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

#[derive(Default)]
struct Mailbox {
    messages: Mutex<Vec<String>>,
    refusal: Mutex<Option<(u16, &'static str)>>,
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

    /// Takes mail for any recipient. It offers a login and TLS, but then refuses TLS.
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
        *self.mailbox.refusal.lock().unwrap() = refuses.then_some((503, ""));
    }

    /// Makes the server drop each message, and answer with this code and text.
    pub fn refuse_with(&self, code: u16, text: &'static str) {
        *self.mailbox.refusal.lock().unwrap() = Some((code, text));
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
    if let Some((code, reason)) = *mailbox.refusal.lock().unwrap() {
        return write!(stream, "HTTP/1.0 {code} No\r\n\r\n{reason}");
    }
    // A node without a majority probes its network with this request.
    if !text.starts_with("HEAD / ") {
        mailbox.messages.lock().unwrap().push(text);
    }
    stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n")
}

fn receive_mail(mut stream: &TcpStream, mailbox: &Mailbox) -> io::Result<()> {
    let (mut reader, mut text) = (BufReader::new(stream), String::new());
    stream.write_all(b"220 inbox\r\n")?;
    loop {
        let line = read_through(&mut reader, "\r\n")?;
        text += &line;
        let answer = match line.get(..4) {
            Some("EHLO") => "250-inbox\r\n250-STARTTLS\r\n250 AUTH PLAIN",
            Some("DATA") => {
                stream.write_all(b"354 go on\r\n")?;
                text += &read_through(&mut reader, "\r\n.\r\n")?;
                mailbox.messages.lock().unwrap().push(std::mem::take(&mut text));
                "250 kept"
            }
            Some("MAIL") => {
                let (code, reason) = mailbox.refusal.lock().unwrap().unwrap_or((250, "OK"));
                &format!("{code} {reason}")
            }
            Some("STAR") => "454 TLS is not available",
            Some("QUIT") => "221 bye",
            _ => "250 OK",
        };
        write!(stream, "{answer}\r\n")?;
    }
}
