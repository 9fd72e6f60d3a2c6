//! Single files and directories come back from snapshots and backups.

use bramble_tests::{Cluster, Node, Options, sh};

use super::{FILL, admin, expect, listing, on_terminal, switch_on};

/// `@` in the arguments stands for the mount point.
#[track_caller]
fn undelete(node: &Node, arguments: &str, succeeds: bool, words: &str) -> String {
    let arguments = arguments.replace('@', node.mount.to_str().unwrap());
    expect(node, &format!("undelete {arguments}"), succeeds, words)
}

#[test]
fn snapshots_bring_files_back_and_overwrite_nothing_unasked() {
    let cluster = Cluster::own("undelete", Options::one_node());
    let (node, local) = (cluster.node(0), cluster.local_dir("local"));
    admin(node, "volume create web --size 8M", true);
    let web = node.path("volumes/web");
    sh(&local, "echo local >page");
    sh(
        &web,
        &format!("ln -s {} out; mkdir tree; cd tree; {FILL}", local.display()),
    );
    let tree = listing(&web.join("tree"));
    for (snapshot, change) in [
        ("a", "echo first >page"),
        ("b", "echo second >page"),
        ("c", ":"),
        ("d", ": >page"),
    ] {
        sh(&web, change);
        admin(node, &format!("volume snapshot web {snapshot}"), true);
    }
    let list = undelete(node, "@/volumes/web/page --list", true, "c   and 1 older");
    assert!(list.lines().count() == 4 && list.contains("d   like the present file"));
    let before = listing(&web);
    for (arguments, words) in [
        ("@/volumes/web/page", "add --replace"),
        ("@/volumes/web/page --as @/volumes/web/out", "add --replace"),
        ("@/volumes/web/tree --replace", "name a file in it"),
        ("@/volumes/web/tree/version --replace", "all versions have"),
        (
            "@/volumes/web/page --replace --date 2001-01-01",
            "no such version",
        ),
        ("@/volumes/web/page --replace --id=", "no such version"),
        (
            "@/volumes/web/page --as @/volumes/web/out/new",
            "is a symbolic link",
        ),
        ("@/volumes/web/never", "no snapshot and no backup"),
        ("@/volumes/webs/page --list", "no snapshot and no backup"),
        ("@/../page", "is not below"),
        ("@", "is not below"),
    ] {
        undelete(node, arguments, false, words);
    }
    assert_eq!(listing(&web), before);
    undelete(node, "@/volumes/web/page --replace", true, "snapshot c of");
    undelete(
        node,
        &format!("@/volumes/web/page --id a --as {}/old", local.display()),
        true,
        "Restored",
    );
    assert_eq!(sh(&web, "cat page out/old"), "second\nfirst\n");
    undelete(
        node,
        "@/volumes/web/page --replace --date today",
        true,
        "snapshot d of",
    );

    sh(&web, "rm -r out tree; mkdir -p .bramble-unfinished-copy/tree");
    undelete(node, "@/volumes/web/out/page", false, "no snapshot and no backup");
    let store = node.store.to_str().unwrap();
    let mut relative = node.command(&["undelete", "../web/./tree/", "--store", store]);
    assert!(relative.current_dir(&web).status().unwrap().success());
    assert_eq!(listing(&web.join("tree")), tree);
    admin(node, "volume set web --size 4M", true);
    undelete(node, "@/volumes/web/tree --as @/volumes/web/more", false, "quota");
    assert_eq!(sh(&web, "ls -A"), "page\ntree\n");

    admin(node, "volume rm web", true);
    undelete(node, "@/volumes/web/tree", false, "the volume web is gone");
    undelete(node, "@/volumes/web --as @/rescued", true, "Restored");
    assert_eq!(listing(&node.path("rescued/tree")), tree);
}

#[test]
fn backups_bring_files_back_inside_and_outside_of_volumes() {
    let cluster = Cluster::own("undelete_backups", Options::one_node());
    let (node, mount) = (cluster.node(0), &cluster.node(0).mount);
    admin(node, "volume create web --path sites/web", true);
    sh(
        mount,
        &format!(
            "echo old >sites/web/page; echo key >acme.json; echo odd >'[a]*'; mkdir plain; cd plain; {FILL}"
        ),
    );
    let (tree, parents) = (
        listing(&node.path("plain")),
        "getfacl plain plain/d plain/d/e plain/d/e/a",
    );
    let attributes = sh(mount, parents);
    admin(node, "volume snapshot web early", true);
    sh(mount, "echo newer >sites/web/page");
    let repository = switch_on(&cluster, node);
    admin(node, "backup now", true);

    sh(mount, "rm -r sites/web/page acme.json '[a]*' plain");
    for path in ["@/sites/web/page", "@/acme.json", "@/[a]*", "@/plain/d/e/a"] {
        undelete(node, path, true, "Found in the backup");
    }
    assert_eq!(
        sh(mount, "cat sites/web/page acme.json '[a]*'; ls plain/d"),
        "newer\nkey\nodd\ne\n"
    );
    assert_eq!(sh(mount, parents), attributes);
    undelete(node, "@/plain --as @/copy", true, "directory");
    assert_eq!(listing(&node.path("copy")), tree);
    assert!(!node.path(".bramble/undelete").exists());
    let list = undelete(node, "@/sites/web/page --list", true, "like the present file");
    assert!(list.lines().last().unwrap().contains("early"));

    let disk = repository.parent().unwrap();
    sh(disk, "mv repository away");
    undelete(node, "@/sites/web/page --replace", false, "use --id early");
    undelete(node, "@/never", false, "the search was incomplete");
    undelete(node, "@/sites/web/page --replace --id early", true, "Restored");
    sh(mount, "sleep 1");
    admin(node, "volume snapshot web late", true);
    sh(mount, "rm sites/web/page");
    assert!(!undelete(node, "@/sites/web/page", true, "snapshot late").contains("WARNING"));
    sh(disk, "mv away repository");

    admin(node, "volume rm web --purge --with-snapshots", true);
    undelete(node, "@/sites/web/page --as @/page", true, "Found in the backup");
}

#[test]
fn a_file_that_a_restore_has_rejected_comes_back_only_if_there_is_no_other() {
    let cluster = Cluster::own("undelete_rejected", Options::one_node());
    let node = cluster.node(0);
    admin(node, "volume create web", true);
    let web = node.path("volumes/web");
    sh(&web, "echo good >index.php");
    admin(node, "volume snapshot web good", true);
    sh(&web, "echo hacked >index.php; echo late >post");

    // The first answer chooses the newest moment, and the second one agrees.
    let said = on_terminal(node, "volume restore web", "'1\ny'");
    assert!(
        said.contains("ago)  good") && said.contains("later changes there are lost"),
        "{said}"
    );
    sh(&web, "rm index.php");
    undelete(node, "@/volumes/web/index.php", true, "snapshot good");
    undelete(node, "@/volumes/web/post", true, "snapshot before-restore");
    assert_eq!(sh(&web, "cat index.php post"), "good\nlate\n");
    undelete(
        node,
        "@/volumes/web/post --list --date 2999-01-01",
        false,
        "in the future",
    );

    // All plain files share one snapshot, but the restore has rejected only those of its directory.
    sh(
        &node.mount,
        "mkdir blog docs; echo first | tee blog/page docs/page",
    );
    admin(node, "volume snapshot / good", true);
    // The command compares the times of snapshots to the second.
    sh(&node.mount, "sleep 1; echo second | tee blog/page docs/page");
    admin(
        node,
        &format!("volume restore {} good", node.path("blog").display()),
        true,
    );
    sh(&node.mount, "rm blog/page docs/page");
    undelete(node, "@/blog/page", true, "Restored");
    undelete(node, "@/docs/page", true, "Restored");
    assert_eq!(sh(&node.mount, "cat blog/page docs/page"), "first\nsecond\n");
}

#[test]
fn an_emptied_directory_gets_its_last_files_back() {
    let cluster = Cluster::own("undelete_emptied", Options::one_node());
    let node = cluster.node(0);
    admin(node, "volume create web", true);
    switch_on(&cluster, node);
    let for_both = |script: &str| {
        sh(
            &node.mount,
            &format!("for dir in themes volumes/web/themes; do {script}; done"),
        )
    };
    for_both("mkdir $dir; echo saved >$dir/style");
    admin(node, "backup now", true);

    for (text, source) in [("saved", "the backup"), ("later", "the snapshot later")] {
        for_both("rm $dir/*; mkdir -p $dir/made/by-docker");
        admin(node, &format!("volume snapshot / web after-{text}"), true);
        admin(node, "backup now", true);
        for path in ["@/themes", "@/volumes/web/themes"] {
            undelete(node, path, true, source);
        }
        assert_eq!(for_both("cat $dir/*"), format!("{text}\n").repeat(2));

        for_both("echo later >$dir/style");
        admin(node, &format!("volume snapshot / web later-{text}"), true);
    }
    undelete(node, "@/themes", false, "bramble volume restore");
    assert_eq!(
        sh(
            &node.mount,
            "ls -A volumes/web; ls .snapshots/* | grep -c before- || true"
        ),
        "themes\n0\n"
    );
}
