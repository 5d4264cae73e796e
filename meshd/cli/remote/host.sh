# The part of `meshd deploy` that runs on a machine, which may not have meshd yet.
# Usage: sh -c "$(cat host.sh)" sh ACTION ARGUMENT...
PATH=$PATH:/usr/local/sbin:/usr/local/bin:/usr/sbin:/sbin:/opt/bin
k3s=/var/lib/rancher/k3s state=/var/lib/meshd file=/etc/meshd/config.d/meshd.yaml
[ ! -e /etc/kairos-release ] || state=/usr/local/.meshd file=/oem/meshd.yaml
staging=/var/lib/meshd-deploy

has() { command -v "$1" >/dev/null; }
any() { for path; do [ ! -e "$path" ] || return 0; done; false; }
say() { printf '%s=%s\n' "$1" "$(printf %s "$2" | tr '\n' ' ')"; }
flag() { name=$1; shift; ! "$@" 2>/dev/null || say "$name" true; }

package_format() {
  if [ ! -w /usr/lib ]; then return
  elif has apt-get; then echo deb
  elif has dnf || has zypper; then echo rpm
  elif has zstd && has systemctl; then echo tar.zst
  fi
}

is_foreign() {
  ! any $k3s/*/meshd-cluster.json && { any $k3s/server/token $k3s/server/db/state.db $k3s/agent/client-kubelet.crt ||
    grep -qsx -e k3s-server -e k3s-agent /proc/[0-9]*/comm; }
}

probe() { # probe NETWORK_ID: changes nothing
  say system "$(uname -s)"
  say processor "$(uname -m)"
  say hostname "$(uname -n)"
  # Not /etc/machine-id, which cloned disks share.
  say identity "$(cat /proc/sys/kernel/random/boot_id) $(readlink /proc/self/ns/net)"
  if [ "$(id -u)" != 0 ]; then
    say sudo_error "$(sudo -n true 2>&1 || true) "
    return
  fi
  say addresses "$(ip -o address 2>/dev/null | awk '{ print $4 }')"
  say package_format "$(package_format)"
  say version "$(meshd version 2>/dev/null | cut -d ' ' -f 2)"
  say status_json "$(meshd status -o json 2>/dev/null)"
  say config_base64 "$(base64 2>/dev/null <$file)"
  say other_config "$(grep -ls network_token /etc/meshd/config.d/*.y*ml /oem/*.y*ml | grep -vx $file)"
  flag has_init any /run/systemd/system /run/openrc
  flag has_tar has tar
  flag lacks_memory_cgroup grep -qvw memory /sys/fs/cgroup/cgroup.controllers
  flag has_k3s any "$(command -v k3s)" $state/files/k3s
  flag has_foreign_k3s is_foreign
  flag was_server any $k3s/server/token
  flag has_etcd any $k3s/server/db/etcd/member/wal
  flag has_decided any $state/cluster/adoption-decision.json
  flag has_state any $state/identity.key $k3s/*/meshd-cluster.json
  flag is_in_network grep -qaF "network$1" $state/meshd.db $state/meshd.db-wal
  flag is_restoring any $state/restore
  flag is_installing any $staging/installing
  flag is_unfinished any $staging
}

receive() { # Reads a tar stream. The directory shows an interrupted run until `finish`.
  mkdir -p -m 700 $staging && cd $staging && lock && rm -rf files && mkdir files && tar -C files -xmf -
}

lock() { # Waits for the installation of an interrupted run, which goes on without SSH.
  ! has flock || { exec 9>lock && flock 9; }
}

install() { # install FORMAT
  cd $staging && lock && touch installing && sync installing . || return
  unpack "$1" "$staging/files/meshd.$1" >log 2>&1 9>&- || { tail -n 10 log >&2; return 1; }
  rm installing
}

unpack() {
  export DEBIAN_FRONTEND=noninteractive
  case $1 in
    # dpkg also repairs an interrupted installation. apt waits for the lock, and fetches iproute2.
    deb) dpkg --install "$2" || { apt-get -qq update; apt-get -qq -o DPkg::Lock::Timeout=300 install -y -f --no-remove "$2"; } ;;
    rpm) rpm --upgrade --replacepkgs --oldpackage "$2" ||
      if has dnf; then dnf install -y "$2"; else zypper --non-interactive install --allow-unsigned-rpm "$2"; fi ;;
    tar.zst) tar -C / -xf "$2" && sync && systemd-sysusers && systemctl daemon-reload && systemctl try-restart meshd-k3s meshd ;;
  esac
}

run() { cd $staging/files 2>/dev/null; exec meshd "$@"; }

finish() { rm -rf $staging; }

"$@"
