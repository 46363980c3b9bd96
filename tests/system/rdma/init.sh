#!/busybox sh
# The first process of the guest (guest.py): mount the shared folders under an empty root, run the job, power off.
/busybox mkdir -p /bin /guest
/busybox --install -s /bin
for module in /modules/*; do insmod "$module"; done

mount -t tmpfs -o mode=755 guest /guest
cd /guest || exit
mkdir -p dev etc proc run sys
mkdir -m 1777 tmp
mount -t devtmpfs dev dev
mount -t proc proc proc
mount -t sysfs sys sys
mkdir dev/shm
ln -s /proc/self/fd dev/fd
ln -s usr/bin usr/sbin usr/lib usr/lib64 .
echo 'root:x:0:0::/tmp:/bin/sh' > etc/passwd
echo '127.0.0.1 localhost guest' > etc/hosts
hostname guest

number=0
while read -r cache folder; do
    mkdir -p ".$folder"
    mount -t 9p -o "trans=virtio,msize=512000,cache=$cache" "share$number" ".$folder"
    number=$((number + 1))
done < /shares

cp /job /busybox .
ulimit -l unlimited
ulimit -n 65536
# Not chroot, under which no user namespace can be made.
exec switch_root /guest /busybox sh -c 'PATH=/usr/sbin:/usr/bin /bin/sh /job | /busybox cat; /busybox sync; /busybox poweroff -f'
