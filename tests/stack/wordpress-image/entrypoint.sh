#!/bin/sh
# Starts Debian's WordPress in place of the image of scripts/stacks/wordpress.yml.
set -eu
if [ ! -e /var/www/html/installed ]; then
    tar -C /var/www/html --strip-components 1 -xzf /site.tar.gz html
    chown -hR 33:33 /var/www/html
    touch /var/www/html/installed
    sync /var/www/html
fi
DB_PASSWORD=$(cat "$WORDPRESS_DB_PASSWORD_FILE")
export DB_HOST="$WORDPRESS_DB_HOST" DB_USER="$WORDPRESS_DB_USER" DB_PASSWORD
exec "$@"
