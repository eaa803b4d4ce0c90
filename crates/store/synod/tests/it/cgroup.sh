# Lifts the memory limit of a running node. Plain files stand in for its control group.
set -eu
synod=$1
if group=$(grep -m 1 ':memory:' /proc/self/cgroup); then
    top=/sys/fs/cgroup/memory limit=memory.limit_in_bytes usage=memory.usage_in_bytes none=9223372036854771712
else
    group=$(grep '^0::' /proc/self/cgroup)
    top=/sys/fs/cgroup limit=memory.max usage=memory.current none=max
fi
mount -t tmpfs none $top
own=$top${group#*:*:}
mkdir -p "$own"
for dir in $(find $top -type d); do
    echo $none >$dir/$limit
    echo 0 >$dir/$usage
    printf 'anon 0\ntotal_rss 0\n' >$dir/memory.stat
done
echo $((300 << 20)) >"$own/$limit"
echo mounted

has_300() { "$synod" status -o table | grep -q 'of 300.0 MiB'; }
"$synod" start >log 2>&1 &
"$synod" status --wait 1m
for _ in $(seq 600); do has_300 && break; sleep 0.1; done
has_300
echo $none >"$own/$limit"
for _ in $(seq 600); do has_300 || break; sleep 0.1; done
"$synod" status
has_300 || echo lifted
