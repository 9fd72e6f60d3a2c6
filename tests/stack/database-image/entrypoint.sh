#!/bin/sh
# Starts Debian's MariaDB in place of the image of scripts/stacks/wordpress.yml. The arguments are options of the server.
set -eu
[ -e /var/lib/mysql/ibdata1 ] || tar -C /var/lib/mysql --strip-components 1 -xzf /site.tar.gz db
exec mariadbd --no-defaults --user=root --datadir=/var/lib/mysql --socket=/tmp/socket --pid-file=/tmp/pid \
    --bind-address=0.0.0.0 --skip-grant-tables --skip-name-resolve "$@"
