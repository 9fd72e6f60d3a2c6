#!/bin/sh
# Starts Debian's WordPress in place of the image of scripts/stacks/wordpress.yml.
set -eu
if [ ! -e /var/www/html/installed ]; then
    tar -C /var/www/html --strip-components 1 -xzf /site.tar.gz html
    chown -hR 33:33 /var/www/html
    touch /var/www/html/installed
    sync /var/www/html
fi
export DB_HOST="$WORDPRESS_DB_HOST"
exec "$@"
