# Follows docs/guides/install.md for the Debian package and for the tarball, and switches from Debian's etcd.service
# after a rehearsal. With both formats, it also runs the backup as a service.
source "$LAB_REPOSITORY/tests/kubeadm/lib/scenario.sh"

etcdctl() { on "$1" etcdctl --dial-timeout 60s --command-timeout 60s "${@:2}"; }
has_value() { prints "$3" etcdctl "$1" get "$2" --print-value-only; }
property() { on "$1" systemctl show --value --property "$2" kontiki; }
has_logged() { [[ $(on "$1" journalctl --unit kontiki --output cat) == *"$2"* ]]; }

# Starts the installed service, and takes it through a crash, a boot, a stop and a start without its data.
check_service() { # NODE FORMAT
  on "$1" systemctl enable --now --no-block kontiki
  require "$2: systemd is told that the server is ready" eventually prints active property "$1" ActiveState
  etcdctl "$1" put a 1
  check "$2: the unit allows io_uring" uses_io_uring "$1" kontiki

  on "$1" systemctl kill --signal KILL kontiki
  check "$2: systemd restarts the server after SIGKILL" eventually prints 1 property "$1" NRestarts
  check "$2: the restarted server has the key" eventually has_value "$1" a 1

  kill_node "$1"
  start_node "$1"
  check "$2: the server starts at boot, and has the key" eventually has_value "$1" a 1

  on "$1" systemctl stop kontiki
  check "$2: a stop counts as a success" prints success property "$1" Result

  on "$1" mv -T /var/lib/kontiki/data /var/lib/kontiki/away
  on "$1" systemctl start --no-block kontiki
  check "$2: without its data, the server founds no cluster" eventually has_logged "$1" 'rm /etc/kontiki/no-new-cluster'
  on "$1" systemctl stop kontiki
  on "$1" mv -T /var/lib/kontiki/away /var/lib/kontiki/data
}

backup_property() { on "$1" systemctl show --value --property "$2" kontiki-backup; }
follow_backup_guide() { GUIDE=backup-restore.md follow_guide "$1" 'Run a backup' "$2"; }
has_backed_up() { # NODE KEY
  local history
  history=$(on "$1" kontiki history "$2" --from /mnt/backups/kontiki) && [[ $history == *create* ]]
}

# Starts the installed backup beside a running server, and takes it through a wrong setting, a crash and a stop.
check_backup() { # NODE FORMAT
  check "$2: the backup is not enabled" prints disabled backup_property "$1" UnitFileState
  on "$1" systemctl start kontiki-backup || true
  check "$2: the backup is not restarted without a target" eventually prints failed backup_property "$1" ActiveState

  shell_on "$1" "echo 'KONTIKI_BACKUP_FLAGS=\"--to /mnt/backups/kontiki\"' >>/etc/default/kontiki-backup"
  require "$2: the guide's commands allow the target" follow_backup_guide "$1" 1
  require "$2: the guide's command starts the backup" follow_backup_guide "$1" 2
  eventually on "$1" kontiki backup verify --from /mnt/backups/kontiki
  etcdctl "$1" put first 1
  check "$2: the backup saves a write" eventually has_backed_up "$1" first

  on "$1" systemctl kill --signal KILL kontiki-backup
  etcdctl "$1" put second 2
  check "$2: systemd restarts the backup after SIGKILL" eventually has_backed_up "$1" second
  on "$1" systemctl stop kontiki-backup
  check "$2: a stop of the backup counts as a success" prints success backup_property "$1" Result
}

install_tarball() { # NODE
  shell_on "$1" "
    cd /var/tmp
    tar -xf $KONTIKI_TARBALL && cd $(basename "$KONTIKI_TARBALL" .tar.gz)
    install -m 0755 kontiki /usr/local/bin/
    useradd --system --user-group --no-create-home --shell /usr/sbin/nologin kontiki
    install -m 0644 -D kontiki.env /etc/default/kontiki
    install -m 0600 kontiki-backup.env /etc/default/kontiki-backup
    install -m 0755 -D -t /usr/local/libexec/kontiki check-etcd-data
    install -m 0644 kontiki.service kontiki-backup.service /etc/systemd/system/
    systemctl daemon-reload"
}

start_node cp1
require "package: dpkg installs it" install_package cp1
check "package: the installation does not start the service" prints inactive property cp1 ActiveState
check_service cp1 package

on cp1 systemctl start kontiki
check_backup cp1 package
on cp1 systemctl start kontiki-backup
pid=$(property cp1 MainPID)
check "package: dpkg installs it again" install_package cp1
check "package: that does not restart the server" prints "$pid" property cp1 MainPID
check "package: dpkg purges it" on cp1 dpkg --purge kontiki
check "package: the purge stops the server and the backup" has_no_process cp1 kontiki
check "package: the purge disables the service" \
  on cp1 test ! -L /etc/systemd/system/multi-user.target.wants/kontiki.service
check "package: the purge disables the backup" \
  on cp1 test ! -L /etc/systemd/system/multi-user.target.wants/kontiki-backup.service
check "package: the purge allows a new cluster" on cp1 test ! -e /etc/kontiki/no-new-cluster
check "package: the purge keeps the data" on cp1 test -d /var/lib/kontiki/data/member

start_node cp2
require "tarball: the commands of the guide install it" install_tarball cp2
check_service cp2 tarball
on cp2 systemctl start kontiki
check_backup cp2 tarball

# Prints the commands that the service has logged when it refused to start.
advice() { on "$1" journalctl --unit kontiki --output cat | sed -n '/^ *systemctl stop kontiki/,/systemctl enable/p'; }
has_advice() { [[ $(advice "$1") == *"systemctl enable"* ]]; }

follow_migration_guide() { GUIDE=migrate-from-etcd.md follow_guide "$@"; }
writes_and_has_compared() { etcdctl "$1" put rehearsed 1 && has_compared_writes "$1"; }

start_node cp3
echo ETCD_NAME=old-name | write_file cp3 /etc/default/etcd
on cp3 systemctl start etcd
etcdctl cp3 put b 2
install_package cp3
check "switch: the running etcd passes the check" eventually shell_on cp3 \
  'runuser -u etcd -- env ETCD_NAME=old-name ETCD_DATA_DIR=/var/lib/etcd/default kontiki migrate check'
require "switch: the guide's command starts the rehearsal" follow_migration_guide cp3 Rehearse
require "switch: the rehearsal compares a write" eventually writes_and_has_compared cp3
on cp3 systemctl stop etcd
on cp3 systemctl start --no-block kontiki
require "switch: the service refuses to start beside etcd's data" eventually has_advice cp3
check "switch: it has not founded a cluster" on cp3 test ! -e /var/lib/kontiki/data
# systemd repeats the start, so the journal has the commands several times.
commands=$(advice cp3)
require "switch: the commands in its message succeed" shell_on cp3 "$(sed '/systemctl enable/q' <<<"$commands")"
check "switch: etcd has stopped" has_no_process cp3 etcd
check "switch: Kontiki serves the key that etcd.service stored" eventually has_value cp3 b 2
check "switch: Kontiki has imported the prepared store" has_logged cp3 'imported the prepared store'
check "switch: the rehearsal has ended" eventually prints inactive \
  on cp3 systemctl show --value --property ActiveState kontiki-prepare
check "switch: Kontiki has etcd's settings" on cp3 grep -qx ETCD_NAME=old-name /etc/default/kontiki
check "switch: purging etcd's package keeps the data" shell_on cp3 \
  'dpkg --purge etcd-server && test -e /var/lib/kontiki/data/member/identity'
