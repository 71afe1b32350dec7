# Runs as root in the machine of test_under_systemd.py. install.sh and backups.sh are the blocks of systemd.md.

set -euxo pipefail
trap 'journalctl --no-pager --lines=80 --unit="allsource*"' EXIT
export HOME=/root PATH=/opt/allsource/bin:$PATH

eventually() {
    local deadline=$((SECONDS + 400))
    until "$@"; do
        ((SECONDS < deadline))
        sleep 2
    done
}
request() {
    curl --silent --fail --cacert /root/allsource/certs/nodes-ca.pem --oauth2-bearer "$token" \
        "https://db1.example.com:8101$1" "${@:2}"
}
has_the_event() { [[ $(request /v1/streams/hello/events) == *Greeted* ]]; }
property() { systemctl show --value --property="$1" allsource; }
has() { [[ $(property "$1") == "$2" ]]; }
has_logged() { journalctl --quiet --unit=allsource --grep="$1"; }

: "A node runs by hand, as in deploy.md."
mkdir /root/allsource
cd /root/allsource
allsource init --hosts db1.example.com >/dev/null
token=$(cat authority/*/first-user.token)
allsource node &
eventually request /health/ready
request /v1/streams/hello/events --json '{"events": [{"type": "Greeted", "data": 1}], "expected_version": "any"}'
kill $!
wait $!

: "The service takes over its events, and is confined."
cp /shared/units/* /etc/systemd/system/
bash -e /shared/install.sh
eventually has_the_event
pid=$(property MainPID)
grep -P '^Seccomp:\t2' "/proc/$pid/status"
[[ $(nsenter --mount --target "$pid" touch /etc/allsource/file 2>&1) == *Read-only* ]]

: "A reload keeps the process."
systemctl reload allsource
eventually has_logged 'reload users'
has MainPID "$pid"

: "The timer's service takes a backup."
bash -e /shared/backups.sh
systemctl is-active allsource-backup.timer

: "systemd restarts the node after a cleanup of log files."
find /var/lib/allsource -name '*.log' -delete
eventually has NRestarts 1
eventually has_the_event

: "It does not restart a node whose directory is gone."
mv /var/lib/allsource/* /srv
eventually has ActiveState failed
has ExecMainStatus 73

: "The service can read what root restores."
sed -i -e "1i cluster_id: $(systemd-id128 new --uuid)" -e '/^cluster_id:/d' /etc/allsource/allsource.yaml
allsource restore /mnt/backups/allsource --into /etc/allsource/allsource.yaml
systemctl start allsource
eventually has_the_event
systemctl stop allsource
has ExecMainStatus 0

: "With Type=notify, the start waits for the ports. A node with nothing to reload ignores a reload."
mkdir /etc/systemd/system/allsource.service.d
printf '%s\n' '[Service]' Type=notify TimeoutStartSec=infinity >/etc/systemd/system/allsource.service.d/notify.conf
cat >/etc/allsource/allsource.yaml <<END
cluster_name: plain
secret: a-secret-for-this-test
nodes: [{id: db1, host: 127.0.0.1, port: 7101, http_port: 8101}]
END
systemctl daemon-reload
systemctl start allsource
pid=$(property MainPID)
curl --silent --fail 127.0.0.1:8101/health/live
systemctl reload allsource
eventually curl --silent --fail 127.0.0.1:8101/health/ready
has MainPID "$pid"

touch /shared/passed
