# Makes a machine's network and root directory. Runs in the rack, in an empty directory beside `share`.
name=$1 number=$2
umask 022

ip netns add "$name"
ip link add "to-$name" up master switch type veth peer name eth0 netns "$name"
ip -n "$name" address add "10.0.0.$number/24" dev eth0
ip -n "$name" link set eth0 up
ip -n "$name" link set lo up

chmod 755 .
mkdir -p dev mnt proc root run share srv sys var/lib var/log/journal
mkdir -m 1777 tmp var/tmp
mount --bind ../share share
for top in /bin /sbin /lib*; do cp -P "$top" .; done
for top in usr etc var/lib/dpkg; do
    [ -d "/$top" ] || continue
    layer=/run/layers/$number/$$/$top
    mkdir -p "$top" "$layer/upper" "$layer/scratch"
    mount -t overlay -o "lowerdir=/$top,upperdir=$layer/upper,workdir=$layer/scratch" overlay "$top"
done

# Nothing that the real machine has set up or enabled applies here.
rm -rf etc/mooseng etc/systemd/system/* etc/rc?.d etc/rc.local etc/fstab etc/hostname etc/hosts etc/machine-id etc/resolv.conf
mkdir -p etc/systemd/system/multi-user.target.wants
ln -s /usr/lib/systemd/system/remote-fs.target etc/systemd/system/multi-user.target.wants
# A real network comes up late. A network mount that races with local-fs.target can stall systemd's boot.
mkdir etc/systemd/system/network-online.target.d
printf '[Unit]\nAfter=basic.target\n' >etc/systemd/system/network-online.target.d/late.conf
sed -i /^mooseng:/d etc/passwd etc/group
echo "$name" >etc/hostname
echo 127.0.0.1 localhost >etc/hosts
tr -d - </proc/sys/kernel/random/uuid >etc/machine-id
touch etc/fstab .disposable

# File systems that outlast a reboot, for fstab to mount.
for disk in 1 2 3 4; do
    mkdir -p "media/disk$disk"
    mount -t tmpfs -o mode=755,size=8g tmpfs "media/disk$disk"
done
