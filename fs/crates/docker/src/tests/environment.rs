//! Tests the plugin without a quorum, without a mount, and with a Docker daemon that restarts.

use std::sync::atomic::{AtomicU32, Ordering};

use super::*;

/// All calls that need a quorum.
const ABOUT_VOLUMES: [&str; 7] = ["Create", "Remove", "Mount", "Unmount", "Path", "Get", "List"];

#[tokio::test(flavor = "multi_thread")]
async fn a_request_without_its_body_gets_no_answer() {
    let host = TestPlugin::new().await;
    for call in ABOUT_VOLUMES {
        let answer = host.post(&format!("/VolumeDriver.{call}"), b"").await;
        assert_eq!(answer.is_some(), call == "List", "{call}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plugin_that_stops_answers_its_last_requests() {
    let mut host = TestPlugin::new().await;
    host.ok("Create", name("db")).await;
    host.volumes.set_mood(Mood::WaitToHold);
    let plugin = host.plugin.take().unwrap();
    let stop = async {
        host.volumes.has_begun(1).await;
        plugin.stop().await;
    };
    let answer = async {
        until("the socket to be gone", async || !host.socket().exists()).await;
        host.volumes.set_mood(Mood::Answer);
    };
    tokio::join!(host.ok("Mount", mount("db", "a")), stop, answer);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_plugin_describes_itself_without_a_quorum() {
    let host = TestPlugin::new().await;
    host.volumes.set_mood(Mood::Fail);
    // Without these answers, Docker would assume that volumes are local, or that there is no plugin.
    host.call("Plugin.Activate", json!({})).await;
    assert_eq!(
        host.ok("Capabilities", json!({})).await["Capabilities"]["Scope"],
        "global"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_waits_for_the_quorum() {
    let host = Arc::new(TestPlugin::new().await);
    host.ok("Create", name("db")).await;
    for mood in [Mood::Wait, Mood::Fail] {
        host.volumes.set_mood(mood);
        let waiting = tokio::spawn({
            let host = Arc::clone(&host);
            async move { host.ok("Get", name("db")).await }
        });
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert!(!waiting.is_finished());
        host.volumes.set_mood(Mood::Answer);
        assert_eq!(waiting.await.unwrap()["Volume"]["Name"], "db");
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_quorum_the_connection_breaks() {
    let dir = tempfile::tempdir().unwrap();
    let volumes = Arc::new(MemoryVolumes::new(dir.path().into()));
    let device = std::fs::metadata(dir.path()).unwrap().dev();
    let tree = VolumeMount::new(dir.path(), device);
    let driver = VolumeDriver::new(
        Arc::clone(&volumes) as Arc<dyn VolumeStore>,
        tree,
        local_node("boot"),
    );
    for mood in [Mood::Wait, Mood::Fail] {
        volumes.set_mood(mood);
        for call in ABOUT_VOLUMES {
            let call = Call::at(&format!("/VolumeDriver.{call}")).unwrap();
            let (body, start) = (mount("db", "a").to_string(), tokio::time::Instant::now());
            assert!(driver.answer(call, body.as_bytes()).await.is_err(), "{call:?}");
            // Until then, Docker would repeat the request without its body.
            assert!(start.elapsed() > Duration::from_secs(30), "{call:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mount_that_nobody_waited_for_is_taken_back() {
    let host = TestPlugin::new().await;
    host.ok("Create", name("db")).await;
    host.volumes.set_mood(Mood::WaitToHold);
    let body = mount("db", "late").to_string();
    let head = format!(
        "POST /VolumeDriver.Mount HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    let mut stream = UnixStream::connect(host.socket()).await.unwrap();
    stream
        .write_all(format!("{head}{body}").as_bytes())
        .await
        .unwrap();
    host.volumes.has_begun(1).await;
    drop(stream);
    // Until the plugin has noticed.
    tokio::time::sleep(Duration::from_millis(100)).await;
    host.volumes.set_mood(Mood::Answer);
    host.ok("Mount", mount("db", "other")).await;
    until("the mount to be taken back", async || {
        host.volumes.holds("db").await.len() == 1
    })
    .await;
    assert!(host.volumes.holds("db").await.contains_key("other"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_local_disk_is_never_handed_out() {
    let mut host = TestPlugin::new().await;
    host.ok("Create", name("db")).await;
    host.stop().await;
    // As if the filesystem were unmounted, and the local disk had the same directories.
    let device = std::fs::metadata("/proc").unwrap().dev();
    host.start_on(device, "boot").await;
    for call in ["Mount", "Path"] {
        let answer = host.call(&format!("VolumeDriver.{call}"), mount("db", "a")).await;
        assert!(
            answer["Err"].as_str().unwrap().contains("not mounted"),
            "{answer}"
        );
        assert!(answer.get("Mountpoint").is_none(), "{answer}");
    }
    assert!(
        host.volumes.holds("db").await.is_empty(),
        "what was not mounted is not in use"
    );
    host.stop().await;
    host.start().await;
    std::fs::remove_dir(host.mount().join("volumes/db")).unwrap();
    let why = host.refused("Mount", mount("db", "a")).await;
    assert!(why.contains("is not there"), "{why}");
    assert!(
        !host.mount().join("volumes/db").exists(),
        "it is not made, either"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_socket_is_put_back_when_it_is_lost() {
    let host = TestPlugin::new().await;
    std::fs::remove_dir_all(host.dir.path().join("run")).unwrap();
    until("the socket to be back", async || host.socket().exists()).await;
    host.ok("List", json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_daemon_leaves_the_first_its_socket_and_takes_over() {
    let mut host = TestPlugin::new().await;
    let first = host.plugin.take().unwrap();
    host.start().await;
    host.ok("List", json!({})).await;
    first.stop().await;
    until("the second to take over", async || {
        host.socket().exists() && UnixStream::connect(host.socket()).await.is_ok()
    })
    .await;
    host.ok("List", json!({})).await;
}

/// Answers `GET /volumes` like Docker, after `failures` errors. Counts the requests.
fn fake_docker(host: &TestPlugin, failures: u32) -> (Arc<AtomicU32>, tokio::task::JoinHandle<()>) {
    let path = host.dir.path().join("run/docker.sock");
    let _ = std::fs::remove_file(&path);
    let listener = tokio::net::UnixListener::bind(path).unwrap();
    let asked = Arc::new(AtomicU32::new(0));
    let count = Arc::clone(&asked);
    let task = tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 4096];
            let len = stream.read(&mut request).await.unwrap();
            if request.starts_with(b"GET /_ping ") {
                let answer = b"HTTP/1.1 200 OK\r\nApi-Version: 1.41\r\nContent-Length: 0\r\n\r\n";
                stream.write_all(answer).await.unwrap();
                continue;
            }
            assert!(request[..len].starts_with(b"GET /v1.41/volumes HTTP/1.1"));
            let status = if count.fetch_add(1, Ordering::Relaxed) < failures {
                500
            } else {
                200
            };
            let answer = format!("HTTP/1.1 {status} X\r\nContent-Length: 2\r\n\r\n{{}}");
            stream.write_all(answer.as_bytes()).await.unwrap();
        }
    });
    (asked, task)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_docker_that_comes_up_is_asked_once() {
    let host = TestPlugin::new().await;
    let (asked, first) = fake_docker(&host, 1);
    let times = |asked: &Arc<AtomicU32>| asked.load(Ordering::Relaxed);
    until("Docker to be asked again", async || times(&asked) == 2).await;
    first.abort();
    let (again, _second) = fake_docker(&host, 0);
    until("the next Docker to be asked", async || times(&again) == 1).await;
    assert_eq!(times(&asked), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_docker_behind_a_socket_that_stays_is_asked_whenever_it_starts() {
    let host = TestPlugin::new().await;
    let pid_file = host.dir.path().join("run/docker.pid");
    let start = |other_file| std::os::unix::fs::symlink(other_file, &pid_file).unwrap();
    start("/");
    let (asked, _docker) = fake_docker(&host, 0);
    let times = || asked.load(Ordering::Relaxed);
    until("Docker to be asked", async || times() == 1).await;
    // While Docker is stopped, a connection would start it.
    std::fs::remove_file(&pid_file).unwrap();
    tokio::time::sleep(Duration::from_secs(7)).await;
    assert_eq!(times(), 1);
    start("/proc");
    until("Docker to be asked again", async || times() == 2).await;
}
