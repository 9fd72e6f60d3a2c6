//! Docker images, built from programs of this machine because there is no registry.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use crate::run::{run, sh};

/// Only Busybox.
pub const BUSYBOX: &str = "busybox";

/// [`BUSYBOX`], and MariaDB's server and client.
pub const MARIADB: &str = "mariadb";

/// [`MARIADB`], PostgreSQL, SQLite and Redis, with `tests/stack/judged.sh`.
pub const DATABASES: &str = "databases";

/// [`MARIADB`], and PHP with its client for MariaDB.
pub const PHP: &str = "php";

/// [`BUSYBOX`], Bash, socat, and Apache with PHP and its client for MariaDB.
pub const APACHE: &str = "apache";

/// Writes the contents of the image `name` to `tree`.
///
/// # Panics
/// If a program is missing, or there is no such image.
pub fn fill(name: &str, tree: &Path) {
    busybox(tree);
    match name {
        BUSYBOX => {}
        MARIADB => mariadb(tree),
        DATABASES => {
            mariadb(tree);
            other_databases(tree);
        }
        PHP => {
            mariadb(tree);
            php(tree);
        }
        APACHE => {
            php(tree);
            apache(tree);
        }
        _ => panic!("there is no image named {name}"),
    }
}

fn busybox(tree: &Path) {
    for dir in ["bin", "tmp", "data", "proc", "sys", "dev", "etc"] {
        fs::create_dir_all(tree.join(dir)).unwrap();
    }
    let busybox = PathBuf::from("/usr/bin/busybox");
    let busybox = if busybox.exists() {
        busybox
    } else {
        "/bin/busybox".into()
    };
    fs::copy(&busybox, tree.join("bin/busybox")).unwrap();
    let applets = run(&busybox, ["--list"]);
    for applet in applets.lines().filter(|name| *name != "busybox") {
        symlink("busybox", tree.join("bin").join(applet)).unwrap();
    }
}

/// Copies Debian's MariaDB programs and the libraries that they need. As in MariaDB's image, its user has a directory for
/// the data, so Docker mounts a volume there already when it creates the container.
fn mariadb(tree: &Path) {
    sh(
        tree,
        "programs='/usr/sbin/mariadbd /usr/bin/mariadb /usr/bin/mariadb-install-db /usr/bin/my_print_defaults /usr/bin/resolveip'
         libraries=$(for program in $programs; do ldd $program 2>/dev/null || true; done | grep -o '/[^ ]*' | sort -u)
         cp --dereference --parents $programs $libraries .
         mkdir -p usr/share
         install -d -o 999 -g 999 var/lib/mysql; chmod 1777 tmp
         cp -r /usr/share/mysql usr/share/
         printf 'root:x:0:0::/:/bin/sh\\nmysql:x:999:999::/:/bin/sh\\n' >etc/passwd
         echo 'hosts: files dns' >etc/nsswitch.conf",
    );
}

fn other_databases(tree: &Path) {
    fs::write(tree.join("judged.sh"), include_str!("../stack/judged.sh")).unwrap();
    sh(tree, "version=$(ls -v /usr/lib/postgresql | tail -n 1); own=/usr/lib/postgresql/$version
         files=\"$own/bin/postgres $own/bin/initdb $own/lib/amcheck.so $own/lib/plpgsql.so $own/lib/dict_snowball.so
             /usr/bin/sqlite3 /usr/bin/redis-server /usr/bin/redis-check-aof\"
         cp --dereference --parents $files $(ldd $files | grep -o '[[:space:]]/[^ ]*' | sort -u) /usr/share/zoneinfo/UTC .
         cp -r --parents /usr/share/postgresql/$version .
         echo 'nobody:x:65534:65534::/:/bin/sh' >>etc/passwd");
}

fn php(tree: &Path) {
    sh(tree, "modules=$(php -r 'echo PHP_EXTENSION_DIR;')
         for module in mysqlnd mysqli ctype; do echo extension=$modules/$module.so; done >etc/php.ini
         files=\"/usr/bin/php $(cut -d = -f 2 etc/php.ini)\"
         cp -r --dereference --parents $files $(ldd $files | grep -o '[[:space:]]/[^ ]*' | sort -u) /usr/share/zoneinfo .");
}

fn apache(tree: &Path) {
    sh(tree, "modules=/usr/lib/apache2/modules
         cache=$(php -r 'echo PHP_EXTENSION_DIR;')/opcache.so
         echo zend_extension=$cache >>etc/php.ini
         files=\"/usr/sbin/apache2 /usr/bin/bash /usr/bin/socat $cache $modules/mod_mpm_prefork.so $modules/mod_authz_core.so
             $modules/mod_dir.so $(echo $modules/libphp*.so)\"
         cp --dereference --parents $files $(ldd $files | grep -o '[[:space:]]/[^ ]*' | sort -u) .
         mv .$modules/libphp*.so .$modules/libphp.so
         chmod 1777 tmp; install -d -o 33 -g 33 -m 1777 var/www/html
         printf 'root:x:0:0::/:/bin/sh\\nwww-data:x:33:33::/:/bin/sh\\n' >etc/passwd
         echo 'hosts: files dns' >etc/nsswitch.conf");
}
