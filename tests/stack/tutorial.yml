# Replaces scripts/stacks/wordpress.yml for a test, which has no registry and no IPVS.
version: "3.8"

services:
  db:
    image: php
    command: >-
      sh -ec '[ -e /site/db/ibdata1 ] || { tar -C /site -xzf /srv/site.tar.gz; sync /site/html; };
      exec mariadbd --no-defaults --user=root --datadir=/site/db --socket=/tmp/socket --pid-file=/tmp/pid
      --bind-address=0.0.0.0 --skip-grant-tables --skip-name-resolve --innodb-buffer-pool-size=32M'
    secrets: [wordpress_db_password]
    volumes: ["db:/site/db", "html:/site/html", "/srv:/srv:ro"]
    deploy:
      endpoint_mode: dnsrr

  wordpress:
    image: php
    command: php -c /etc/php.ini -S 0.0.0.0:80 -t /data
    stop_signal: SIGINT
    environment: { DB_HOST: db }
    volumes: ["html:/data"]
    ports: [{ target: 80, published: 80, mode: host }]
    deploy:
      mode: global
      endpoint_mode: dnsrr

volumes:
  db: { driver: bramble, driver_opts: { size: 1G } }
  html: { driver: bramble, driver_opts: { size: 1G } }

secrets:
  wordpress_db_password:
    external: true
