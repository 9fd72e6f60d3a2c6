#!/bin/sh
# Makes repository-7ec512a.tar.gz: ten monthly backups, their key, and the files of the last one. Run it as root.
#
#   repository-7ec512a.sh PROGRAM    PROGRAM is the absolute path of bramble, built from commit 7ec512a
set -eu
bramble=${1:?}
here=$(cd "$(dirname "$0")" && pwd)
work=$(mktemp -d)
cd "$work"
export BRAMBLE_STORE="$work/store" BRAMBLE_WEB=off
mkdir mnt bin
"$bramble" init --listen 127.0.0.77:7400 --mount "$work/mnt" --name one
"$bramble" run --docker-plugin off &
trap 'kill $!; wait; chattr -i mnt; rm -rf --one-file-system "$work"' EXIT
"$bramble" wait --limit 60

cp -r "$here/empty-repository" repository
echo test-key >key
echo "PATH=$work/bin:/usr/bin" >variables
cat >bin/restic <<END
#!/bin/sh
[ \$1 != backup ] || set -- "\$@" --time "2025-\$(cat $work/mnt/sites/web/month)-15 03:00:00"
exec /usr/bin/restic "\$@"
END
chmod +x bin/restic
"$bramble" backup to "$work/repository" --key-file key --env-file variables --keep all
"$bramble" volume create web --path sites/web --size 100M --uid 33 --label a=b
(
    cd mnt/sites/web
    mkdir -m 750 directory
    seq 300 >directory/file
    ln directory/file link
    ln -s directory/file symlink
    chown 34:44 link
    setfattr -n user.a -v 1 link
)
for month in $(seq -w 10); do
    echo "$month" >mnt/sites/web/month
    [ "$month" != 10 ] || "$bramble" volume create tiny --size 20
    "$bramble" backup now
done
tar cf web.tar --xattrs --format=pax -C mnt/sites/web .
tar czf "$here/repository-7ec512a.tar.gz" repository key web.tar
