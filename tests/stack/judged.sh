#!/bin/sh
# judged.sh PROGRAM PORT: runs a server with its files in /data, and installs them at the first start.
set -eu
cd /data
case $1 in
    postgres)
        PATH=$(echo /usr/lib/postgresql/*/bin):$PATH
        if [ ! -e db ]; then
            initdb --no-sync --no-locale --data-checksums --wal-segsize=1 -U root db
            echo 'create table t (n int primary key); create extension amcheck' | postgres --single -D db postgres
        fi
        exec postgres -D db -k /tmp -h 127.0.0.1 -p "$2"
        ;;
    mariadb)
        set -- --no-defaults --datadir=/data --skip-name-resolve --innodb-buffer-pool-size=16M --innodb-log-file-size=8M --port="$2"
        [ -e mysql ] || mariadb-install-db "$@" --auth-root-authentication-method=normal
        echo 'create table if not exists test.t (n int primary key);' >/tmp/init.sql
        exec mariadbd "$@" --bind-address=127.0.0.1 --socket=/tmp/socket --pid-file=/tmp/pid --init-file=/tmp/init.sql
        ;;
    sqlite)
        sqlite3 db 'pragma journal_mode = wal; create table if not exists t (n int primary key)'
        nc -ll -p "$2" -e sqlite3 -bail -cmd '.timeout 10000' db &
        # Like an application, the service keeps one connection, and ends if that fails.
        while echo 'select n from t where n = 0;'; do sleep 1; done | sqlite3 -bail -cmd '.timeout 10000' db
        ;;
    redis)
        exec redis-server --appendonly yes --appendfsync always --bind 127.0.0.1 --port "$2"
        ;;
    site)
        mkdir /tmp/cgi-bin
        cat >/tmp/cgi-bin/upload <<'END'
#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\n'
cd /data && n=$QUERY_STRING && printf '%30000d\n' "$n" >"new$n" && mv "new$n" "$n.txt" && sync "$n.txt" && echo "$n"
END
        chmod +x /tmp/cgi-bin/upload
        exec httpd -f -p "127.0.0.1:$2" -h /tmp
        ;;
esac
