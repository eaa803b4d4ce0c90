# Three hosts on a bridge, each a network namespace. It runs in namespaces of its own, and $0 is synod.
set -e
PATH=$PATH:/usr/sbin:/sbin
synod=$0

on() { host=$1; shift; nsenter --net=/run/netns/$host "$@"; }
# Gives host $1 the IP address 10.0.0.$2 and the name $3, in place of its earlier ones.
address() {
    on $1 ip address flush dev eth0
    on $1 ip address add 10.0.0.$2/24 dev eth0
    echo "10.0.0.$2 $3" >$1.host
    cat ./*.host >hosts
}
start() {
    host=$1; shift
    nsenter --net=/run/netns/$host "$synod" start --listen 0.0.0.0:7001 \
        --join db1:7001,db2:7001,db3:7001 --data $host "$@" >>$host.log 2>&1 &
    echo $! >$host.pid
}
crash() { kill -9 $(cat $1.pid); wait $(cat $1.pid) || true; }

mount -t tmpfs none /run
touch hosts
mount --bind hosts /etc/hosts
ip link add name switch type bridge
ip address add 10.0.0.254/24 dev switch
ip link set switch up
for n in 1 2 3; do
    ip netns add h$n
    ip link add name port$n type veth peer name eth0 netns h$n
    ip link set port$n master switch up
    on h$n ip link set lo up
    on h$n ip link set eth0 up
    address h$n $n db$n
done
echo connected
trap '[ $? = 0 ] || tail -n 30 ./*.log >&2' EXIT

"$synod" cert create-ca --certs certs
"$synod" cert create-node db1 db2 db3 --certs certs
export SYNOD_CERTS=certs
for host in h3 h2 h1; do start $host; done
"$synod" init --timeout 1m --addr db2:7001
"$synod" append k a --addr db2:7001
"$synod" status --wait 1m --addr db2:7001

# The name stays and leads to another IP address, as for a container. The command is the same.
crash h3
address h3 13 db3
start h3
"$synod" status --wait 1m --addr db3:7001
"$synod" append k b --addr db3:7001

# The name changes too.
crash h2
address h2 12 db4
start h2 --advertise db4:7001
"$synod" status --wait 1m --addr db4:7001
"$synod" append k c --addr db4:7001

# Now every write needs both nodes that have moved.
crash h1
"$synod" append k d --addr db3:7001
"$synod" lock with k --addr db4:7001 -- "$synod" get k --addr db4:7001
