//! The warning about containers that have lost the filesystem, with a Docker that refuses to end them.

use bramble_swarm::{DockerSocket, pid_file};
use parking_lot::Mutex;
use tokio::net::UnixListener;

use super::*;
use crate::cut_off::{self, CutOffContainers};

/// `container` is an item of Docker's list, with the additional field `StartedAt`.
async fn serve(
    listener: UnixListener,
    container: Arc<Mutex<Value>>,
    refusals: tokio::sync::mpsc::Sender<()>,
) {
    loop {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut request = [0; 4096];
        let len = stream.read(&mut request).await.unwrap();
        let (request, container) = (String::from_utf8_lossy(&request[..len]), container.lock().clone());
        let (status, body) = if request.starts_with("POST") {
            refusals.send(()).await.unwrap();
            (500, json!({ "message": "refused" }))
        } else if request.contains("/containers/json") {
            (200, json!([container]))
        } else {
            (200, json!({ "State": container }))
        };
        let body = body.to_string();
        let answer = format!(
            "HTTP/1.1 {status} X\r\nApi-Version: 1.41\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(answer.as_bytes()).await.unwrap();
    }
}

async fn check_end(label: &str, field: &str, value: &str) {
    let dir = tempfile::tempdir().unwrap();
    let docker = DockerSocket::new(&dir.path().join("docker.sock"), true);
    std::os::unix::fs::symlink(dir.path(), pid_file(docker.path())).unwrap();
    let listed = json!({ "Id": "db", "State": "running", "StartedAt": "noon", "Labels": { label: "" } });
    let container = Arc::new(Mutex::new(listed.clone()));
    let (refusals, mut refused) = tokio::sync::mpsc::channel(1);
    tokio::spawn(serve(
        UnixListener::bind(docker.path()).unwrap(),
        Arc::clone(&container),
        refusals,
    ));

    let shown = Arc::<CutOffContainers>::default();
    let containers = vec![serde_json::from_value(listed).unwrap()];
    let restart = tokio::spawn(cut_off::restart(
        docker,
        "/mnt".into(),
        containers,
        Arc::clone(&shown),
    ));
    refused.recv().await.unwrap();
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert!(shown.warning().unwrap().ends_with(": db"));
    container.lock()[field] = value.into();
    until("the last check", async || restart.is_finished()).await;
    assert_eq!(shown.warning(), None, "{field}");
}

#[tokio::test]
async fn the_warning_ends_once_the_container_is_replaced_restarted_or_removed() {
    tokio::join!(
        check_end("com.docker.swarm.task.id", "State", "exited"),
        check_end("other", "StartedAt", "evening"),
        check_end("other", "Id", "another"),
    );
}
