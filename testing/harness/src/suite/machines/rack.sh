# The first process of the namespaces that contain all machines. When its input closes, it exits and the kernel kills
# all others.

# This namespace's copy of a concurrent suite's mount would keep its daemon or its disk busy after the unmount.
umount -n -a -l -i -c -t fuse,fuse.mooseng || true
findmnt -lno TARGET | grep /mooseng-test- | xargs -r umount -n -l -i -c || true
mount -n -t tmpfs -o mode=755 tmpfs /run
# The mode that distributions give the device, and that containers often lack.
mknod -m 666 /run/fuse c 10 229
ip link add switch up type bridge
ip link add second up type bridge
echo ready
cat >/dev/null
