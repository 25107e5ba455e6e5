#!/bin/bash
# Runs in the guest of `outside::the_nfs_server_and_client_of_linux_6_1_agree_with_efc`.
# $1 is the unpacked kernel, which also has the programs of the NFS server.
set -eEuo pipefail
trap 'echo "line $LINENO failed: $BASH_COMMAND"; tail -n 20 /run/state*/mount.log' ERR
PATH=/run/bin:$PATH:$1/usr/sbin
modprobe -d "$1" -a crc32c_generic ext4 nfsd nfsv4
install -D efc /run/bin/efc
cd /run
mkdir -p export kernel ours rpcbind /var/lib/nfs/{v4recovery,rpc_pipefs}
touch /var/lib/nfs/{etab,rmtab}
truncate -s 64M disk
mkfs.ext4 -q disk
mount -o loop disk export
mount -t nfsd nfsd /proc/fs/nfsd
rpcbind
exportfs -i -o rw,no_root_squash,no_subtree_check,fsid=0 127.0.0.1:/run/export
rpc.mountd
# Without its record of clients, the server lets nobody reclaim a lock.
mount -t rpc_pipefs none /var/lib/nfs/rpc_pipefs
nfsdcld -p /var/lib/nfs/rpc_pipefs
# An emulated takeover must end within the lease.
serve() { rpc.nfsd --grace-time 15 --lease-time 45 4; }
serve
mount -t nfs4 -o noac 127.0.0.1:/ kernel
head -c 3000000 /dev/urandom >data

# Only NFSv3 knows the first path, and only NFSv4 the second.
for path in /run/export /; do
  efc mount "nfs://127.0.0.1$path" ours -o "rw,cto,cache_memory=64MiB,data_dir=$(mktemp -d /run/stateXXX)"
  mkdir ours/d
  cp data ours/d/file
  cmp data kernel/d/file
  echo theirs >>kernel/d/file
  echo ours >>ours/d/file
  cmp ours/d/file <(cat data; echo theirs; echo ours)
  cmp ours/d/file kernel/d/file
  (cd ours/d; ln file hard; ln -s file soft; mkfifo fifo; mknod device c 260 300; mv hard moved)
  (cd ours/d; chown 12:34 file; chmod 4640 file; truncate -s 7 file; touch -d @1000000000.5 file)
  describe() { (cd "$1/d"; stat -c '%N %i %A %h %u %g %s %y %t %T' ./*); }
  diff <(describe ours) <(describe export)
  [ "$(stat -c '%u:%g %s %.1Y' export/d/file)" = '12:34 7 1000000000.5' ]
  if [ $path = / ]; then
    setfattr -n user.ours -v 1 ours/d/file
    setfattr -n user.theirs -v 2 kernel/d/file
    [ "$(getfattr -d ours/d/file | xargs)" = '# file: ours/d/file user.ours=1 user.theirs=2' ]
    setfattr -x user.theirs ours/d/file
    [ "$(getfattr -d export/d/file | xargs)" = '# file: export/d/file user.ours=1' ]
    cp data ours/d/sparse
    fallocate -p -l 1M ours/d/sparse
    fallocate -o 3M -l 1M ours/d/sparse
    cp ours/d/sparse copy
    cmp copy export/d/sparse
    cmp -n 1M copy /dev/zero
    [ "$(stat -c %s copy)" = 4194304 ]
    # The restart ends the session, and begins a grace period.
    { cat data; rpc.nfsd 0; serve; cat data; } >ours/d/across
    cmp export/d/across <(cat data data)
  fi
  rm -r ours/d
  [ ! -e export/d ]
  efc umount ours
done

# Three clients without a cluster share a counter and a database.
mkdir second
for mount in ours second; do
  efc mount nfs://127.0.0.1/ $mount -o "rw,cache_memory=64MiB,data_dir=/run/state-$mount"
done
# The arguments run while the lock is held.
add() { { flock 9; read -r n <&9; "${@:2}"; echo $((n + 1)) 1<>"$1/counter"; } 9<>"$1/counter"; }
insert() { sqlite3 -cmd '.timeout 120000' "$1/db" 'begin immediate' 'insert into t select count(*) from t' "${@:2}" commit; }
beside() {
  local waiters=() mount
  for mount in kernel second; do
    { add $mount; insert $mount; } 9>&- &
    waiters+=($!)
  done
  "$@"
  echo "${waiters[@]}" >waiters
}
settle() { local pid; for pid in $(<waiters); do wait "$pid"; done; }
crash() { kill -9 "$(efc stats ours --json | jq .pid)"; }
restart() { rpc.nfsd 0; serve; }
echo 0 >export/counter
sqlite3 export/db 'create table t(n integer primary key)'
beside eval 'add ours; insert ours'
settle
for event in crash restart; do
  add ours beside $event
  settle
done
beside insert ours ".shell kill -9 $(efc stats ours --json | jq .pid)"
settle
[ "$(<export/counter)" = 11 ]
[ "$(sqlite3 export/db 'pragma integrity_check' 'select count(*), max(n) from t' | xargs)" = 'ok 10|9' ]
efc umount ours
efc umount second

as() { setpriv --reuid "$1" --regid "$1" --clear-groups "${@:2}"; }
refused() { [[ $("$@" 2>&1 || true) = *'Permission denied' ]]; }
acls() { (cd "$1"; getfacl -n . ./* ./*/*); }
exportfs -i -o rw,root_squash,no_subtree_check,fsid=0 127.0.0.1:/run/export
exportfs -f
for path in /run/export /; do
  mkdir -m 700 export/home export/local
  chown 1000:1000 export/home export/local
  efc mount "nfs://127.0.0.1$path" ours -o "rw,writeback,cache_memory=64MiB,data_dir=$(mktemp -d /run/stateXXX)"
  for home in ours/home export/local; do
    as 1000 sh -ec 'cd $0; umask 022; for f in granted denied private; do echo secret >$f; done; chmod 600 granted private
      setfacl -m u:1001:r granted; setfacl -m u:1001:- denied; setfacl -m u:1001:x,g:1002:x .
      mkdir team; setfacl -m g:1002:rwx,d:g:1002:rwx,d:o::- team; echo x >team/f; sync .' $home
  done
  diff <(acls export/home) <(acls export/local)
  # NFSv4 cannot tell the bits that a mask hides.
  effective() { as 1000 bash -c "$(declare -f acls); acls $1" | sed -E 's/[^:]*\t#effective://'; }
  diff <(effective ours/home) <(effective export/local)
  as 1000 cat ours/home/{granted,denied,private} >/dev/null
  for mount in ours kernel; do
    as 1001 cat $mount/home/granted >/dev/null
    as 1002 cat $mount/home/denied >/dev/null
    as 1002 sh -ec "echo $mount >>$mount/home/team/f; sync $mount/home/team/f"
    refused as 1001 cat $mount/home/denied
    refused as 1002 cat $mount/home/granted
    refused cat $mount/home/private
  done
  [ "$(xargs <export/home/team/f)" = 'x ours kernel' ]
  efc umount ours
  rm -r export/{home,local}
done

# Rules 1 to 3 of docs/reference/semantics.md. Each scenario prints what the reader at $1 has seen.
exportfs -i -o rw,no_root_squash,no_subtree_check,fsid=0 127.0.0.1:/run/export
exportfs -f
# A file of another size would give ESTALE, because `open` has told the old size.
replaced() { echo older >"$2"; stat "$1" >/dev/null; echo newer >"$2.new"; mv "$2.new" "$2"; cat "$1"; }
changed() { cp data "$2"; { head -c 10; eval "$3"; cat; } <"$1" | cmp - data && echo whole; }
grown() { echo one >"$2"; { cat; echo two >>"$2"; sleep 3; cat; } <"$1" | xargs; }
rules() {
  local n=0 change
  replaced {"$1",export}/"$2-replaced"
  for change in 'chmod 664 $2' 'chown 1:1 $2' 'touch $2' 'ln $2 $2.new' 'mv $2 $2.new'; do
    n=$((n + 1))
    changed {"$1",export}/"$2-$n" "$change"
  done
  grown {"$1",export}/"$2-log"
}
theirs=$(rules kernel kernel | xargs)
[ "$theirs" = 'newer whole whole whole whole whole one two' ]
for mode in ro rw; do
  efc mount nfs://127.0.0.1/ ours -o "$mode,consistency=ttl=2,readahead=0,prefetch=off,cache_memory=64MiB,data_dir=$(mktemp -d /run/stateXXX)"
  rm export/*-[1-5]*
  diff <(rules ours $mode | xargs) - <<<"$theirs"
  efc umount ours
done
