#!/bin/sh
exec mariadb --no-defaults -uroot -h 127.0.0.1 -e 'select 1'
