//! The page, in a real browser.

use super::*;

const QUIET: &str = "--headless --no-sandbox --disable-gpu --no-first-run --no-proxy-server --disable-sync \
    --disable-background-networking --disable-component-update --hide-scrollbars --enable-logging=stderr";
const SCREENS: [(&str, &str); 4] = [
    ("phone", "--window-size=390,3600"),
    (
        "phone-dark",
        "--window-size=390,3600 --blink-settings=preferredColorScheme=0",
    ),
    ("desktop", "--window-size=1200,2400"),
    (
        "desktop-dark",
        "--window-size=1200,2400 --blink-settings=preferredColorScheme=0",
    ),
];

/// Waits until the page shows `urgency`, and saves a picture for each screen in target/screenshots.
fn photograph(cluster: &Cluster, urgency: &str) {
    let (node, title) = (cluster.node(0), format!("<title>{urgency}"));
    wait_for_text(node, "/", &title);
    let pictures = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("target/screenshots");
    fs::create_dir_all(&pictures).unwrap();
    for (screen, options) in SCREENS {
        let output = beside(node, "chromium")
            .args(QUIET.split(' ').chain(options.split(' ')))
            .arg(format!(
                "--user-data-dir={}",
                cluster.local_dir("chromium").display()
            ))
            .arg(format!(
                "--screenshot={}/{urgency}-{screen}.png",
                pictures.display()
            ))
            .args(["--dump-dom", &format!("http://{}/", web_address(node))])
            .output()
            .unwrap();
        // The console reports wrong SVG, and everything that the security policy blocks.
        let complains = String::from_utf8_lossy(&output.stderr).contains(":CONSOLE");
        let has_page = String::from_utf8_lossy(&output.stdout).contains(&title);
        assert!(has_page && !complains, "{}", describe(&output));
    }
}

#[test]
#[ignore = "needs Chromium"]
fn chromium_shows_each_urgency() {
    let cluster = watched_cluster("browser");
    let refused = cluster.node(0).cli(&["volume", "create", "<b>web"]);
    assert!(!refused.status.success());
    eprintln!("a volume named like markup: {}", describe(&refused));
    let writer = Background::writer(&cluster);
    wait_for_text(cluster.node(0), "/", "db causes");
    photograph(&cluster, "OK");
    cluster.node(2).kill9();
    photograph(&cluster, "LOOK");
    drop(writer);
    cluster.node(1).kill9();
    photograph(&cluster, "ACT");
}
