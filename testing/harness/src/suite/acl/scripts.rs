//! Shell commands, one to a line, whose output and status must be the same on a mount and on a local file system.

/// Access, the mask, inheritance and invalid ACLs.
pub(super) const ACLS: &str = r"
echo secret >f; chmod 600 f; as 60001 60001 cat f
setfacl -m u:60001:rw,g:60002:r f; getfacl -n f; stat -c %a f; getfattr -m - f; ls -l f | cut -c-11
as 60001 60001 'echo more >>f; cat f'
as 60003 60002 'cat f; echo no >>f'
as 60003 60003 cat f
as 60001 60001 setfacl -m u:60003:r f
# chmod changes the mask, and the mask changes the mode.
chmod 640 f; getfacl -n f; as 60001 60001 'cat f; echo no >>f'
chmod 600 f; as 60001 60001 cat f
setfacl -m m::rwx f; stat -c %a f; as 60001 60001 'echo yes >>f'
chmod o+r f; setfacl -m u:60001:- f; as 60003 60003 cat f; as 60001 60001 cat f
ln f link; setfacl -b link; getfacl -n f; getfattr -m - f; as 60001 60001 cat f
setfacl --set u::rx,g::w,o::- f; stat -c %a f; getfattr -m - f
setfattr -x system.posix_acl_access f; setfattr -x system.posix_acl_default .
mkfifo p; setfacl -m u:60001:w p; getfacl -n p
# Set-group-ID survives only for members of the group.
for g in 60002 60003; do touch s$g; chown 60001:60002 s$g; chmod 2755 s$g; as 60001 $g setfacl -m u:60004:r s$g; stat -c %a s$g; done
for g in 60002 60003; do touch m$g; chown 60001:60002 m$g; chmod 2755 m$g; as 60001 $g setfacl -m o::- m$g; stat -c %a m$g; done
# Without a default ACL the umask applies.
umask 027; touch u1; mkdir u2; mkfifo u3; stat -c %a u1 u2 u3
mkdir d; chgrp 60002 d; chmod 2770 d; setfacl -m u:60001:rwx,d:u:60001:rwx,d:g:60005:rx,d:o::- d; getfacl -n d
umask 077; cd d; touch a b; mkdir -p s/t; mkfifo p; ln -s a l; echo x >s/t/c; getfacl -n a b s s/t s/t/c p; stat -c %a l
as 60001 60001 'umask 077; cd d/s; mkdir mine; for n in $(seq 40); do echo $n >mine/$n; done; cat mine/40; getfacl -n mine/40'
as 60003 60003 ls d
mkdir -m 700 d/private; install -m 4711 f d/program; getfacl -n d/private d/program
setfacl -m d:u:60001:r d; touch d/later; getfacl -n d/later d/a
touch outside; mv outside d/; getfacl -n d/outside
setfacl -k d; umask 077; touch d/plain; getfacl -n d d/plain
mkdir e; setfacl -d --set u::rwx,g::rwx,o::r e; umask 077; touch e/f; mkdir e/d; getfacl -n e/f e/d; getfattr -m - e/f e/d
sh -c 'exec 3>new; chmod 755 new; setfacl -m u:60001:rw,m::r new; chmod u-x new; echo x >&3'; getfacl -n new
setfacl -m $(seq -s, -f u:%g:r 61000 61200) u1; getfacl -n u1 | cksum
rm -r d/s/t e/f
# Invalid ACLs.
setfattr -n system.posix_acl_access -v 0x0200000001000600ffffffff f
setfattr -n system.posix_acl_access -v 0x020000000100 f
setfattr -n system.posix_acl_default -v 0x0200000001000600ffffffff04000400ffffffff20000000ffffffff f
";

/// Every kind of change, against immutable and append-only files and directories.
pub(super) const FLAGS: &str = r#"
for f in i a other; do echo one >$f; done; mkdir -p di/sub da/sub; touch di/f da/f; seq 5000 >big; setfattr -n user.k i a
chown 60001 other; as 60001 60001 chattr +i other
chattr +i i di; chattr +a a da big; for f in i a di da other; do lsattr -d $f | cut -c5-6; done
as 60001 60001 'lsattr i | cut -c5-6; cat i'
for f in i a; do (echo two >$f); (echo two >>$f); (echo three 1<>$f); cat $f; done
seq 5000 >>big; seq 9 >>big; cksum big; dd if=i of=big conv=notrunc status=none
for f in i a; do truncate -s 0 $f; truncate -s 99 $f; fallocate -l 99 $f; cp other $f; stat -c %s $f; done
for f in i a di da; do chmod 700 $f; chown 1 $f; touch -c -d @1 $f; touch -c $f; done
for f in i a di da; do setfattr -n user.k -v 1 $f; setfattr -x user.k $f; setfacl -m u:1:r $f; done
for f in i a; do ln $f link; rm -f $f; mv $f moved; mv other $f; done
for d in di da; do touch $d/new; mkdir $d/dir; ln -s x $d/symlink; ln other $d/link; touch in; mv in $d/; ls $d; done
for d in di da; do rm $d/f; rmdir $d/sub; mv $d/f out; mv $d/f $d/g; mv -T other $d/f; mv $d moved; done
for d in di da; do echo changed >$d/f; touch $d/sub/f; cat $d/f; lsattr $d/f | cut -c5-6; done
mkdir empty; chattr +i empty; rmdir empty; chattr -i empty; rmdir empty
chattr +a i
# Data written before the flag was set stays.
exec 3>early; echo before >&3; chattr +i early; cat early; chattr -i early; echo after >&3; cat early
exec 3>log; seq 3000 >&3; chattr +a log; echo after >&3; sync log; cksum log
echo closed >closed; chattr +i closed; cat closed
chattr -i i di; chattr -a a da; echo free >i; rm -r a di da; cat i
"#;

/// Tools that copy ACLs, into the directory and out of it again.
pub(super) const COPIES: &str = r"
mkdir -p src/d/e; cd src; echo 1 >f; ln f d/link; ln -s f symlink; mkfifo d/p; truncate -s 3M holes; echo 2 >>holes; touch plain
cd src; setfacl -m u:60001:rw,g:60002:x,m::r f d/p; setfacl -m u:60003:rx,d:g:60002:rwx d; echo 3 >d/inherited; setfattr -n user.k -v 1 f d
cd src; chown 60001:60002 holes d/e; chmod 2750 d/e; setfacl -d -m u:60004:r d/e
echo 'cd $1; find . | sort | while read f; do stat -c %n:%a:%u:%g:%h $f; getfattr -hd -m - -e hex $f; [ ! -f $f ] || cksum $f; done' >show
sh show src | tee wanted
rsync -aHAXS src/ rsynced/ && sh show rsynced | cmp - wanted && rsync -aHAXSi src/ rsynced/
mkdir untarred; tar -C src --acls --xattrs -cf t.tar . && tar -C untarred --acls --xattrs -xf t.tar && sh show untarred | cmp - wanted
cp -a src copied && sh show copied | cmp - wanted
# The destination's default ACL must not leak into the copy.
mkdir under; setfacl -d -m u:60009:rwx under; rsync -aHAXS src under/ && sh show under/src | cmp - wanted
cp -a src under/copied; sh show under/copied
";
