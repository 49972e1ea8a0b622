# Packs the files of a directory. `cargo xtask package` defines the macros that are not set here.
# The same files always give the same package:
%global _buildhost localhost
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1
# The files are packed as they are:
%global __os_install_post %{nil}
%global _build_id_links none

Name: raft-kv
Version: %{version}
Release: 1
Summary: Replicated key-value store, compatible with etcd
License: Apache-2.0
Requires(post): /usr/sbin/useradd, coreutils

%description
A member of a raft-kv cluster, and the command line to use and manage one.
Configure the member in /etc/raft-kv/raft-kv.toml, then start it with
"systemctl enable --now raft-kv".

%install
cp -a %{tree}/. %{buildroot}
# The name of this directory in distributions with RPM packages.
mv %{buildroot}/usr/share/zsh/vendor-completions %{buildroot}/usr/share/zsh/site-functions

%post -f %{scripts}/postinst

%preun -f %{scripts}/prerm

%files
%defattr(-,root,root)
/usr/bin/raft-kv
/usr/lib/systemd/system/raft-kv.service
/usr/lib/systemd/system/raft-kv-archive.service
/usr/lib/systemd/system/raft-kv-renew@.service
/usr/share/bash-completion/completions/raft-kv
/usr/share/doc/raft-kv
/usr/share/fish/vendor_completions.d/raft-kv.fish
/usr/share/man/man1/raft-kv*
/usr/share/raft-kv
/usr/share/zsh/site-functions/_raft-kv
