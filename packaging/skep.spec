# Packs the files that scripts/dist collects.
Name: skep
Version: %{skep_version}
Release: 1
Summary: Container engine and cluster manager compatible with the Docker API
License: Apache-2.0
AutoReqProv: no
%global __os_install_post %{nil}

%description
Skep runs containers on one host or on many. It replaces Docker Engine and Docker Swarm with a single program.

%install
cp -a %{files_dir}/. %{buildroot}/

%files
/usr

%post -f %{scripts_dir}/postinst
%preun -f %{scripts_dir}/prerm
