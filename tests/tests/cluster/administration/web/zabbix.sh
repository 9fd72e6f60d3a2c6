# Runs a Zabbix server with its database in the directory $1, and its web interface at 127.0.0.1:8080. The caller gives
# this script its own namespaces for mounts and processes.
cd "$1" || exit
mariadb-install-db --no-defaults --auth-root-authentication-method=normal --datadir="$PWD/db" >db.log 2>&1
/usr/sbin/mariadbd --no-defaults --user=root --datadir="$PWD/db" --socket="$PWD/socket" --bind-address=127.0.0.1 \
    --debug-no-sync --innodb-flush-log-at-trx-commit=0 2>>db.log &
sql() { mariadb --no-defaults -uroot -S "$PWD/socket" "$@"; }
until sql -e 'create database zabbix character set utf8mb4 collate utf8mb4_bin' 2>/dev/null; do sleep 1; done
zcat /usr/share/zabbix-server-mysql/schema.sql.gz | sql zabbix
# The other tables contain Zabbix's own hosts and templates, which take long to load.
zcat /usr/share/zabbix-server-mysql/data.sql.gz |
    grep -E '^INSERT INTO .(role|role_rule|users|usrgrp|users_groups|hstgrp|config|config_autoreg_tls). ' | sql zabbix

cat >zabbix.conf.php <<'END'
<?php
$DB = ['TYPE' => 'MYSQL', 'SERVER' => '127.0.0.1', 'DATABASE' => 'zabbix', 'USER' => 'root', 'DOUBLE_IEEE754' => true];
END
cat >server.conf <<END
AllowRoot=1
# Debian 12 has a newer MariaDB than its Zabbix knows.
AllowUnsupportedDBVersions=1
CacheUpdateFrequency=3
DBHost=127.0.0.1
DBName=zabbix
DBUser=root
ListenIP=127.0.0.1
LogFile=$PWD/server.log
PidFile=$PWD/pid
SocketDir=$PWD
END
mount --bind . /etc/zabbix
php -S 127.0.0.1:8080 -t /usr/share/zabbix 2>php.log &
# The empty environment has no proxy.
env -i /usr/sbin/zabbix_server --foreground --config "$PWD/server.conf"
