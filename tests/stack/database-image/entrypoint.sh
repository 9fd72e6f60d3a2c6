#!/bin/sh
# Starts Debian's MariaDB in place of the image of scripts/stacks/wordpress.yml. The arguments are options of the server.
set -eu
if [ ! -e /var/lib/mysql/ibdata1 ]; then
    tar -C /var/lib/mysql --strip-components 1 -xzf /site.tar.gz db
    chown -R mysql /var/lib/mysql
    # As in that image, only the first start reads the password.
    echo "grant all on test.* to $MARIADB_USER identified by '$(cat "$MARIADB_PASSWORD_FILE")';" >/tmp/user.sql
    set -- "$@" --init-file=/tmp/user.sql
fi
exec mariadbd --no-defaults --user=mysql --datadir=/var/lib/mysql --socket=/tmp/socket --pid-file=/tmp/pid \
    --bind-address=0.0.0.0 --skip-name-resolve "$@"
