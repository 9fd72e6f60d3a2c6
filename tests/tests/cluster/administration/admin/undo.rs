//! Breaks a real WordPress on USB sticks, and measures how long one command takes to bring it back.

use std::time::Instant;

use bramble_tests::home::{Home, Pi};
use bramble_tests::machine::BootedMachine;
use bramble_tests::{brief_or_full, figure, wait_for, wait_for_value};

use super::{Blog, PATIENCE, PAUSE, example, status};

fn break_and_restore(blog: &Blog<'_>, pis: &[Pi<'_>], nodes: &[BootedMachine<'_>], stack: &str, html: &str) {
    pis.iter().for_each(|pi| blog.home.slow_down_stick(pi));
    let began = Instant::now();
    nodes[0].run("dd if=/dev/urandom of=/mnt/cluster/probe bs=4k count=60 oflag=dsync status=none");
    assert!(began.elapsed() > PAUSE / 2, "the sticks are not slow");
    for round in 0..brief_or_full(2, 3) {
        std::thread::scope(|scope| {
            let _author = blog.keep_publishing(scope);
            blog.settle("the start", nodes);
        });
        let posts = blog.home.get("posts.php");
        nodes[0].run(&format!("bramble volume snapshot --stack {stack} good-{round}"));
        assert!(blog.publish(1000 + round));
        blog.confirmed.lock().unwrap().pop();
        nodes[1].run(&format!("rm -r /mnt/cluster/{html}/wp-includes"));
        wait_for("the broken site", PATIENCE, || (!blog.answers()).then_some(()));

        let began = Instant::now();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let said = nodes[2].run(&format!(
                    "bramble volume restore --stack {stack} good-{round} --yes 2>&1"
                ));
                eprintln!("{said}");
                figure::time("the command", began.elapsed());
            });
            wait_for_value("the old page", PATIENCE, true, || {
                std::thread::sleep(PAUSE / 4);
                blog.answers() && blog.home.get("posts.php") == posts
            });
            figure::time("until the old page answers", began.elapsed());
        });
    }
    eprintln!("{}", status(&nodes[0]));
    assert!(blog.publish(0));
}

#[test]
#[ignore = "boots three machines with Docker and WordPress"]
fn a_site_in_plain_directories_comes_back() {
    let home = Home::with_wordpress();
    let pis = home.three_pis();
    let (blog, nodes) = (Blog::new(&home), home.form_cluster(&pis, "bramble"));
    blog.deploy(&nodes[0]);
    break_and_restore(&blog, &pis, &nodes, "blog", "html");
}

#[test]
#[ignore = "boots three machines with Docker and WordPress"]
fn the_example_site_comes_back() {
    let home = Home::with_debian("trixie");
    example::pack_images(&home);
    let pis = home.three_pis();
    let (blog, nodes) = example::start(&home, &pis);
    break_and_restore(&blog, &pis, &nodes, "wordpress", "volumes/wordpress_html");
}
