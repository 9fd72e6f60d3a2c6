//! What tests and benchmarks need to run MariaDB, WordPress and systemd.

use std::fs;

/// The command that creates an empty database of MariaDB, with further options. Its user `root` needs no password.
#[macro_export]
macro_rules! install_mariadb {
    ($options:literal) => {
        concat!(
            "mariadb-install-db --no-defaults --auth-root-authentication-method=normal ",
            $options
        )
    };
}

/// `wp-config.php` for the database `test`. The variable `DB_HOST` or `DB_SOCKET` leads to its server.
pub const WORDPRESS_CONFIG: &str = "<?php
define('DB_NAME', 'test'); define('DB_USER', getenv('DB_USER') ?: 'root');
define('DB_PASSWORD', getenv('DB_PASSWORD') ?: '');
define('DB_HOST', getenv('DB_HOST') ?: 'localhost:' . getenv('DB_SOCKET'));
define('WP_HOME', 'http://' . $_SERVER['HTTP_HOST']); define('WP_SITEURL', WP_HOME);
define('WP_HTTP_BLOCK_EXTERNAL', true); define('DISABLE_WP_CRON', true);
$table_prefix = 'wp_';
require_once ABSPATH . 'wp-settings.php';
";

/// A page that creates the site's tables, and prints `installed`. It sends no mail and no request.
pub const WORDPRESS_INSTALLER: &str = "<?php
define('WP_INSTALLING', true);
function wp_new_blog_notification() {}
require 'wp-load.php'; require 'wp-admin/includes/upgrade.php';
add_filter('pre_http_request', fn() => new WP_Error());
wp_install('Moved site', 'admin', 'admin@example.org', false);
echo 'installed';
";

/// The child of `unshare --fork`, once that child has become systemd.
#[must_use]
pub fn systemd_below(parent: u32) -> Option<u32> {
    let children = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children")).ok()?;
    let child = children.split_whitespace().next()?.parse().ok()?;
    let name = fs::read_to_string(format!("/proc/{child}/comm")).ok()?;
    (name.trim() == "systemd").then_some(child)
}
