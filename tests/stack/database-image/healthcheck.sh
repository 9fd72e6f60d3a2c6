#!/bin/sh
exec mariadb --no-defaults -uroot -S /tmp/socket -e 'select 1'
