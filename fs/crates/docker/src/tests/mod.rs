//! Tests the plugin over its socket, with volumes in memory.

mod environment;
mod memory;
mod protocol;
mod refusals;

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bramble_volumes::OPTIONS;
use memory::{MemoryVolumes, Mood, NODE};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use super::driver::{Call, LocalNode, VolumeDriver};
use super::store::VolumeStore;
use super::tree::VolumeMount;
use super::*;

/// A plugin with its socket and mount point in a temporary directory.
struct TestPlugin {
    dir: tempfile::TempDir,
    volumes: Arc<MemoryVolumes>,
    plugin: Option<DockerPlugin>,
}

impl TestPlugin {
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("mnt")).unwrap();
        let volumes = Arc::new(MemoryVolumes::new(dir.path().join("mnt")));
        let mut host = Self {
            dir,
            volumes,
            plugin: None,
        };
        host.start().await;
        host
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join("run/docker/plugins/bramble.sock")
    }

    fn mount(&self) -> PathBuf {
        self.dir.path().join("mnt")
    }

    /// Starts the plugin as after a successful mount.
    async fn start(&mut self) {
        let device = std::fs::metadata(self.mount()).unwrap().dev();
        self.start_on(device, "boot").await;
    }

    async fn start_on(&mut self, device: u64, boot: &str) {
        let volumes = Arc::clone(&self.volumes) as Arc<dyn VolumeStore>;
        let driver = VolumeDriver::new(volumes, VolumeMount::new(&self.mount(), device), local_node(boot));
        let setting = PluginSocket::At(self.socket());
        self.plugin = Some(DockerPlugin::start(setting, driver).await);
    }

    async fn stop(&mut self) {
        self.plugin.take().unwrap().stop().await;
    }

    /// Sends `bytes`, and returns everything that the plugin sends back.
    async fn raw(&self, bytes: &[u8]) -> Vec<u8> {
        let mut stream = UnixStream::connect(self.socket()).await.unwrap();
        // Fails if the plugin refuses the request before it has read everything.
        let _ = stream.write_all(bytes).await;
        let mut answer = Vec::new();
        let reading = stream.read_to_end(&mut answer);
        let _ = tokio::time::timeout(Duration::from_secs(30), reading)
            .await
            .expect("the connection ends");
        answer
    }

    /// Status and body; `None` if the connection was broken without an answer.
    async fn post(&self, path: &str, body: &[u8]) -> Option<(u16, Value)> {
        let head = format!(
            "POST {path} HTTP/1.1\r\nHost: plugin\r\nAccept: application/vnd.docker.plugins.v1.2+json\r\n\
             Content-Length: {}\r\n\r\n",
            body.len()
        );
        let answer = self.raw(&[head.as_bytes(), body].concat()).await;
        if answer.is_empty() {
            return None;
        }
        let text = String::from_utf8(answer).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        let typed = head
            .to_ascii_lowercase()
            .contains("content-type: application/vnd.docker.plugins.v1.2+json");
        assert!(typed, "{head}");
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        Some((status, serde_json::from_str(body).unwrap()))
    }

    /// Sends a request, and returns the body of the answer.
    async fn call(&self, call: &str, body: Value) -> Value {
        let answer = self.post(&format!("/{call}"), body.to_string().as_bytes()).await;
        let (status, value) = answer.unwrap_or_else(|| panic!("{call} {body}: no answer"));
        assert_eq!(status, 200, "{call} {body}: {value}");
        value
    }

    /// Like [`TestPlugin::call`]. The request must succeed.
    async fn ok(&self, call: &str, body: Value) -> Value {
        let answer = self.call(&format!("VolumeDriver.{call}"), body.clone()).await;
        assert_eq!(answer["Err"], "", "{call} {body}");
        answer
    }

    /// Like [`TestPlugin::call`]. The request must be refused. Returns the reason.
    async fn refused(&self, call: &str, body: Value) -> String {
        let answer = self.call(&format!("VolumeDriver.{call}"), body.clone()).await;
        let why = answer["Err"].as_str().unwrap_or_default().to_owned();
        assert!(!why.is_empty(), "{call} {body}: {answer}");
        why
    }
}

fn local_node(boot: &str) -> LocalNode {
    LocalNode {
        node: NODE.into(),
        boot: boot.into(),
    }
}

fn name(name: &str) -> Value {
    json!({ "Name": name })
}

fn mount(name: &str, id: &str) -> Value {
    json!({ "Name": name, "ID": id })
}

async fn until(what: &str, mut check: impl AsyncFnMut() -> bool) {
    for _ in 0..600 {
        if check().await {
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("timed out waiting for {what}");
}
