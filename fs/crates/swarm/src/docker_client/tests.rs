use super::*;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Answers one call like Docker 20.10, and returns its request.
async fn serve(listener: &tokio::net::UnixListener, status: &str, body: &str) -> String {
    answer(listener, "200 OK\r\nApi-Version: 1.41", "OK").await;
    answer(listener, status, body).await
}

#[tokio::test]
async fn paths_have_a_version_that_docker_accepts() {
    let dir = tempfile::tempdir().unwrap();
    let docker = DockerSocket::new(&dir.path().join("docker.sock"));
    let listener = tokio::net::UnixListener::bind(docker.path()).unwrap();
    for (offered, prefix) in [
        ("1.41", "/v1.41"),
        ("1.52", "/v1.52"),
        ("1.100", "/v1.52"),
        ("x", ""),
    ] {
        let (done, asked) = tokio::join!(docker.ask_plugins(), async {
            let ping = answer(&listener, &format!("200 OK\r\nApi-Version: {offered}"), "OK").await;
            assert!(ping.starts_with("GET /_ping "), "{ping}");
            answer(&listener, "200 OK", "{}").await
        });
        done.unwrap();
        assert!(asked.starts_with(&format!("GET {prefix}/volumes ")), "{asked}");
    }
}

/// Answers one request with `status` and `body`, and returns the request.
async fn answer(listener: &tokio::net::UnixListener, status: &str, body: &str) -> String {
    let (mut stream, _) = listener.accept().await.unwrap();
    let mut request = vec![0; 4096];
    let len = stream.read(&mut request).await.unwrap();
    let answer = format!(
        "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(answer.as_bytes()).await.unwrap();
    String::from_utf8_lossy(&request[..len]).into_owned()
}

#[tokio::test]
async fn what_docker_says_is_understood() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("docker.sock");
    assert_eq!(
        DockerSocket::optional(&path).own().await,
        Err(DockerError::Absent)
    );
    assert!(matches!(
        DockerSocket::new(&path).own().await,
        Err(DockerError::Silent(..))
    ));
    let listener = tokio::net::UnixListener::bind(&path).unwrap();
    let docker = DockerSocket::new(&path);

    let manager = r#"{"Name":"pi-1","Swarm":{"NodeID":"n1","NodeAddr":"192.0.2.1","LocalNodeState":"active",
            "ControlAvailable":true,"Error":"","Cluster":{"ID":"s1"},"RemoteManagers":[
            {"NodeID":"n2","Addr":"192.0.2.2:2377"},{"NodeID":"n1","Addr":"192.0.2.1:2377"}]}}"#;
    let (own, _) = tokio::join!(docker.own(), serve(&listener, "200 OK", manager));
    let own = own.unwrap();
    assert_eq!(own.swarm_id.as_deref(), Some("s1"));
    assert_eq!(own.managers, ["192.0.2.1:2377", "192.0.2.2:2377"]);
    assert_eq!((own.hostname.as_str(), own.state), ("pi-1", SwarmState::Active));

    let alone = r#"{"Name":"pi-3","Swarm":{"NodeID":"","LocalNodeState":"inactive","RemoteManagers":null}}"#;
    let (own, _) = tokio::join!(docker.own(), serve(&listener, "200 OK", alone));
    assert_eq!(own.unwrap().state, SwarmState::Inactive);

    let nodes = r#"[{"ID":"n1","Version":{"Index":9},"Spec":{"Role":"manager"},"Description":{"Hostname":"pi-1"},
            "Status":{"State":"ready","Addr":"192.0.2.1"},"ManagerStatus":{"Reachability":"reachable"}},
            {"ID":"n2","Spec":{"Role":"worker"},"Status":{"State":"down"}},
            {"ID":"n3","Spec":{"Role":"manager"},"Status":{"State":"down"}}]"#;
    let (nodes, _) = tokio::join!(docker.nodes(), serve(&listener, "200 OK", nodes));
    let nodes = nodes.unwrap();
    assert!(nodes[0].is_manager && nodes[0].is_reachable && !nodes[0].is_down);
    assert!(!nodes[1].is_manager && nodes[1].is_down);
    assert!(!nodes[2].is_manager, "it is no member of Swarm's Raft");

    let why = r#"{"message":"The swarm does not have a leader."}"#;
    let (failed, _) = tokio::join!(docker.nodes(), serve(&listener, "503 Unavailable", why));
    assert_eq!(
        failed,
        Err(DockerError::Refused("The swarm does not have a leader.".into()))
    );
    let (garbage, _) = tokio::join!(docker.own(), serve(&listener, "200 OK", "\u{1}{"));
    assert!(garbage.is_err());

    let address = "192.0.2.3".parse().unwrap();
    let managers = ["192.0.2.1:2377".to_owned()];
    let (joined, asked) = tokio::join!(
        docker.join(address, &managers, "T"),
        serve(&listener, "200 OK", "")
    );
    joined.unwrap();
    assert!(
        asked.starts_with("POST /v1.41/swarm/join ") && asked.contains(r#""RemoteAddrs":["192.0.2.1:2377"]"#),
        "{asked}"
    );
    // An invalid id never gets into a path.
    assert!(
        docker.remove("../swarm").await.is_err() && docker.set_role("", SwarmRole::Worker).await.is_err()
    );
}

#[tokio::test]
async fn an_update_that_is_out_of_sequence_is_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let docker = DockerSocket::new(&dir.path().join("docker.sock"));
    let listener = tokio::net::UnixListener::bind(docker.path()).unwrap();
    let (done, asked) = tokio::join!(docker.set_availability("n1", "drain", None), async {
        serve(&listener, "200 OK", r#"{"Version":{"Index":1}}"#).await;
        let why = r#"{"message":"rpc error: code = Unknown desc = update out of sequence"}"#;
        serve(&listener, "500 Error", why).await;
        serve(&listener, "200 OK", r#"{"Version":{"Index":2}}"#).await;
        serve(&listener, "200 OK", "").await
    });
    done.unwrap();
    assert!(asked.contains("/nodes/n1/update?version=2 "), "{asked}");
}
