#!/bin/sh
# Create the data that the named examples need. Run as root, after installing lowsuper:
#
#   sh vagrant/machines/examples.sh NAME...
#
# "provision.sh examples" installs the required packages and then runs this script. The examples are
# copied to /etc/lowsuper, for "systemctl start lowsuper@NAME". Existing files are kept.

set -eu

examples=$(cd "$(dirname "$0")/../../lowsuper/examples" && pwd -P)
jail=/ns/001

# PostgreSQL: a cluster.
prepare_postgresql() {
  cluster=/var/lib/postgresql/foobar1
  # Like postgresql.ini, use the first installed version.
  set -- /usr/lib/postgresql/*/bin
  postgresql_bin=$1
  [ ! -d "$cluster" ] || return 0
  runuser -u postgres -- "$postgresql_bin/initdb" --auth=peer -D "$cluster" >/dev/null
}

# Celery: an application with a file system broker and a beat schedule.
prepare_celery() {
  [ ! -e /srv/app/tasks.py ] || return 0
  mkdir -p /srv/app
  install -d -o www-data -g www-data /srv/app/queue /srv/app/control
  cat >/srv/app/tasks.py <<'PYTHON'
"""A Celery application. Queue a task with: python3 -c 'import tasks; tasks.note.delay("hi")'"""

import celery

app = celery.Celery("tasks", broker="filesystem://")
app.conf.broker_transport_options = {
    "data_folder_in": "/srv/app/queue",
    "data_folder_out": "/srv/app/queue",
    "control_folder": "/srv/app/control",
}
app.conf.beat_schedule = {"tick": {"task": "tasks.note", "schedule": 10.0, "args": ["tick"]}}


@app.task
def note(text):
    with open("/srv/app/control/notes", "a") as notes:
        notes.write(f"{text}\n")
PYTHON
}

# Scheduled jobs: a database to back up, in the cluster of the postgresql example.
prepare_cron() {
  prepare_postgresql
  [ ! -d /var/cache/app ] || return 0
  echo 'create database app' | runuser -u postgres -- \
    "$postgresql_bin/postgres" --single -D "$cluster" postgres >/dev/null
  install -d -o www-data -g www-data /var/cache/app
  install -d -o postgres -m 700 /var/backups/app
}

# gunicorn: an application behind nginx, at http://localhost/
prepare_gunicorn() {
  [ ! -e /srv/app/app.py ] || return 0
  mkdir -p /srv/app
  cat >/srv/app/app.py <<'PYTHON'
def app(environ, start_response):
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [b"gunicorn answers\n"]
PYTHON
  cat >/etc/nginx/conf.d/lowsuper-example.conf <<'NGINX'
server {
  listen 80;
  server_name localhost;
  location / { proxy_pass http://unix:/run/app.sock; }
}
NGINX
}

# Node: a server, http://localhost:3000/
prepare_node() {
  [ ! -e /srv/site/server.js ] || return 0
  mkdir -p /srv/site
  cat >/srv/site/server.js <<'JAVASCRIPT'
const http = require("http");
const server = http.createServer((request, response) => response.end("Node answers\n"));
server.listen({ fd: 3 }, () => console.log("listening"));
process.on("SIGTERM", () => {
  server.prependListener("request", (_, response) => response.setHeader("Connection", "close"));
  require("net").Server.prototype.close.call(server, () => process.exit());
  setTimeout(() => server.closeIdleConnections(), 5000);
});
JAVASCRIPT
}

# pm2: the same server, and the file that the example preloads.
prepare_pm2() {
  prepare_node
  [ -e /srv/site/node-preload.cjs ] || cp "$examples/node-preload.cjs" /srv/site/
}

# Sidekiq: an application without Rails. Queue a job with:
#   cd /srv/app; ruby -r ./jobs.rb -e 'Note.perform_async("hi")'
prepare_sidekiq() {
  for file in jobs.rb Gemfile config/sidekiq.yml; do
    [ ! -e "/srv/app/$file" ] || return 0
  done
  mkdir -p /srv/app/config /srv/app/tmp
  install -d -o www-data -g www-data /srv/app/notes
  echo 'gem "sidekiq"' >/srv/app/Gemfile
  echo ':require: ./jobs.rb' >/srv/app/config/sidekiq.yml
  cat >/srv/app/jobs.rb <<'RUBY'
require "sidekiq"

class Note
  include Sidekiq::Worker

  def perform(text)
    File.write("/srv/app/notes/#{jid}", "#{text}\n")
  end
end
RUBY
  (cd /srv/app && bundle install --local --quiet)
}

# delayed_job: the parts of a Rails application that the worker needs.
prepare_delayed_job() {
  application=/var/apps/foobar
  [ ! -e "$application/script/delayed_job" ] || return 0
  mkdir -p "$application/script" "$application/log" "$application/tmp/pids"
  cat >"$application/script/delayed_job" <<'RUBY'
#!/usr/bin/env ruby
require "active_record"
require "delayed_job_active_record"
require "delayed/command"

ActiveRecord::Base.configurations = {
  "production" => { "adapter" => "sqlite3", "database" => File.expand_path("../jobs.sqlite3", __dir__) },
}
ActiveRecord::Base.establish_connection(:production)
unless ActiveRecord::Base.connection.table_exists?(:delayed_jobs)
  ActiveRecord::Base.connection.create_table(:delayed_jobs) do |table|
    %i[priority attempts].each { |name| table.integer(name, default: 0, null: false) }
    %i[handler last_error].each { |name| table.text(name) }
    %i[run_at locked_at failed_at].each { |name| table.datetime(name) }
    %i[locked_by queue].each { |name| table.string(name) }
    table.timestamps
  end
end
Delayed::Command.new(ARGV).daemonize
RUBY
  chmod 755 "$application/script/delayed_job"
}

# dropbear: a busybox root file system. It accepts the authorized keys of root and of the user who
# ran sudo: ssh -p 1022 root@HOST
prepare_dropbear_jail() {
  [ ! -d "$jail" ] || return 0
  sh "$(dirname "$0")/../jail-root.sh"
  cp /bin/busybox "$jail/bin/" # its shell has all the other applets
  for name in cat chown hostname id ls ps sh; do ln -sf busybox "$jail/bin/$name"; done
  user=$(getent passwd "${SUDO_USER:-root}" | cut -d : -f 6)
  cat /root/.ssh/authorized_keys "$user/.ssh/authorized_keys" 2>/dev/null |
    grep -v '^no-port' | sort -u >"$jail/root/.ssh/authorized_keys" || :
}

# sshd: a Debian root file system that accepts root's authorized keys. This takes about a minute.
prepare_sshd_jail() {
  [ ! -d /srv/guests ] || return 0
  # shellcheck disable=SC1091
  (. /etc/os-release && mmdebstrap --quiet --variant=minbase --include=openssh-server \
    "$VERSION_CODENAME" /srv/guests)
  install -d -m 700 /srv/guests/root/.ssh
  [ ! -e /root/.ssh/authorized_keys ] || cp /root/.ssh/authorized_keys /srv/guests/root/.ssh/
}

mkdir -p /etc/lowsuper # may hold secrets: its mode stays
umask 022              # the daemons' users must read their applications
for file in "$examples"/*.ini; do
  [ -e "/etc/lowsuper/${file##*/}" ] || cp "$file" /etc/lowsuper/
done
if [ ! -e /etc/lowsuper/legion.secret ]; then
  (umask 077 && head -c 24 /dev/urandom | base64 >/etc/lowsuper/legion.secret)
fi
for name; do
  case $name in
  postgresql) prepare_postgresql ;;
  celery | celery-flower | legion) prepare_celery ;;
  delayed_job) prepare_delayed_job ;;
  dropbear-jail) prepare_dropbear_jail ;;
  sshd-jail) prepare_sshd_jail ;;
  cron) prepare_cron ;;
  gunicorn) prepare_gunicorn ;;
  node) prepare_node ;;
  pm2) prepare_pm2 ;;
  sidekiq) prepare_sidekiq ;;
  esac
done
