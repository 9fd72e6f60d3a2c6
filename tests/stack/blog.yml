# WordPress and MariaDB on plain directories, which are bound as local volumes. The ports are published on each host, so
# that the tests need no IPVS.
version: "3.8"

services:
  db:
    image: php
    command: >-
      mariadbd --no-defaults --user=root --datadir=/data --socket=/tmp/socket --pid-file=/tmp/pid --bind-address=0.0.0.0
      --skip-grant-tables --skip-name-resolve --innodb-buffer-pool-size=32M
    volumes: ["db:/data"]
    deploy:
      endpoint_mode: dnsrr

  web:
    image: php
    command: php -c /etc/php.ini -S 0.0.0.0:80 -t /data
    stop_signal: SIGINT
    environment: { DB_HOST: db }
    volumes: ["html:/data"]
    ports: [{ target: 80, published: 80, mode: host }]
    deploy:
      mode: global
      endpoint_mode: dnsrr

  # Neither a finished job nor a stopped service is a finding.
  job:
    image: php
    command: "true"
    volumes: ["html:/data"]
    deploy:
      endpoint_mode: dnsrr
      restart_policy: { condition: none }

  stopped:
    image: php
    command: "false"
    volumes: ["html:/data"]
    deploy:
      endpoint_mode: dnsrr
      replicas: 0

volumes:
  db:
    driver: local
    driver_opts: { type: none, o: bind, device: /mnt/cluster/db }
  html:
    driver: local
    driver_opts: { type: none, o: bind, device: /mnt/cluster/html }
