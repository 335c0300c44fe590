"""The names of uWSGI's options.

The lists cover uWSGI 2.0 with all plugins. Most options that lowsuper does not implement are
ignored with a warning. A few are rejected, because ignoring them would change what runs.
"""

from __future__ import annotations

from collections.abc import Iterable

_APPLICATION = """
add-cache-item add-header after-request-call after-request-hook alarm alarm-backlog alarm-cheap
alarm-fd alarm-freq alarm-listen-queue alarm-log alarm-lq alarm-metric alarm-msg-size alarm-segfault
allowed-modifiers async asyncio auto-weight backlog-alarm backtrace-depth binary-append-data
binary-path blacklist body-read-warning brutal-reload-on-fd buffer-size build-plugin cache
cache-blocksize cache-expire-freq cache-store cache-store-sync cache-sync cache-udp-node
cache-udp-server cache2 call-as-emperor call-as-emperor1 call-as-emperor2 call-as-emperor4
call-as-root call-as-user call-as-user-atexit call-as-vassal call-as-vassal1 call-as-vassal3
call-asap call-in-jail call-post-app call-post-jail call-pre-app call-pre-jail callable carbon
carbon-freq carbon-hostname-dots carbon-id carbon-idle-avg carbon-max-retry carbon-retry-delay
carbon-root carbon-timeout cgi cgi-allowed-ext cgi-buffer-size cgi-helper cgi-index cgi-loadlib
cgi-map-helper cgi-safe cgi-timeout cgi-unset cheaper cheaper-algo cheaper-busyness-backlog-alert
cheaper-busyness-backlog-multiplier cheaper-busyness-backlog-nonzero cheaper-busyness-backlog-step
cheaper-busyness-max cheaper-busyness-min cheaper-busyness-multiplier cheaper-busyness-penalty
cheaper-initial cheaper-overload cheaper-rss-limit-hard cheaper-rss-limit-soft cheaper-step
check-interval check-mount check-mountpoint check-static chown-socket chunked-input-limit
chunked-input-timeout clock clojure-load collect-header connect-and-read coroae cpu-affinity
del-header dlopen dumbloop-code dumbloop-function dumbloop-modifier1 emperor
emperor-broodlord emperor-cap emperor-curse-tolerance emperor-extra-ext emperor-extra-extension
emperor-freq emperor-max-throttle emperor-on-demand-dir emperor-on-demand-directory
emperor-on-demand-exec emperor-on-demand-ext emperor-on-demand-extension emperor-pidfile
emperor-procname emperor-proxy-socket emperor-required-heartbeat emperor-stats emperor-stats-server
emperor-throttle emperor-use-clone emperor-wrapper emperor-wrapper-fallback emperor-wrapper-override
error-page-403 error-page-404 error-page-500 error-route error-route-host error-route-if
error-route-if-not error-route-label error-route-qs error-route-referer error-route-remote-addr
error-route-remote-user error-route-run error-route-status error-route-uri error-route-user-agent
eval evil-reload-on-as evil-reload-on-rss exception-handler exec-as-emperor exec-as-vassal
exec-post-app exec-pre-app extract fallback-config farm fastcgi-modifier1 fastcgi-modifier2
fastcgi-nph-socket fastcgi-socket fastrouter fastrouter-buffer-size fastrouter-events
fastrouter-fallback fastrouter-gid fastrouter-gracetime fastrouter-harakiri
fastrouter-post-buffering fastrouter-post-buffering-dir fastrouter-processes fastrouter-quiet
fastrouter-resubscribe fastrouter-resubscribe-bind fastrouter-ss fastrouter-stats
fastrouter-stats-server fastrouter-subscription-fallback-key fastrouter-subscription-server
fastrouter-subscription-slot fastrouter-timeout fastrouter-to fastrouter-uid fastrouter-use-base
fastrouter-use-code-string fastrouter-use-pattern fastrouter-workers fastrouter-zerg fd-safe file
file-serve-mode fileserve-mode final-route final-route-host final-route-if final-route-if-not
final-route-label final-route-qs final-route-referer final-route-remote-addr final-route-remote-user
final-route-run final-route-status final-route-uri final-route-user-agent force-cwd forkbomb-delay
forkpty-router forkpty-router-cmd forkpty-router-command forkpty-urouter forkptyrouter
forkptyrouter-cmd forkptyrouter-cols forkptyrouter-command forkptyrouter-events
forkptyrouter-fallback forkptyrouter-harakiri forkptyrouter-processes forkptyrouter-rows
forkptyrouter-ss forkptyrouter-stats forkptyrouter-stats-server forkptyrouter-timeout
forkptyrouter-workers forkptyrouter-zerg forkptyurouter fs-signal ftok gccgo-args gccgo-load gemset
geoip-city geoip-country get gevent glusterfs-mount glusterfs-timeout go-args go-load goroutines
gridfs-mount harakiri harakiri-graceful-signal harakiri-graceful-timeout harakiri-queue-threshold
heartbeat home hook-accepting hook-accepting-once hook-accepting1 hook-accepting1-once
hook-as-emperor hook-as-gateway hook-as-mule hook-as-vassal hook-emperor-lost hook-emperor-reload
hook-emperor-start hook-emperor-stop hook-post-app hook-post-fork hook-pre-app http http-buffer-size
http-connect-timeout http-events http-fallback http-gid http-gracetime http-harakiri
http-headers-timeout http-modifier1 http-modifier2 http-processes http-quiet http-resubscribe
http-server-name-as-http-host http-socket http-socket-modifier1 http-socket-modifier2 http-ss
http-stats http-stats-server http-stud-prefix http-subscription-fallback-key
http-subscription-server http-timeout http-to http-to-https http-uid http-use-base
http-use-code-string http-use-pattern http-var http-workers http-zerg http11-socket httprouter https
https-session-context https-socket https-socket-modifier1 https-socket-modifier2 https2 idle import
ini-paste ini-paste-logged jail jail-attach jail-ip4 jail-ip6 jail2 jid-file jidfile jvm-class
jvm-classpath jvm-main-class jvm-opt jwsgi ldap libjail limit-post listen listen-queue-alarm
load-file-in-cache load-file-in-cache-gzip lock-engine locks log-alarm log-big log-ioerror
log-master-bufsize log-req-encoder log-req-route log-sendfile log-slow logformat logger-req loop
lq-alarm lua lua-load map-socket max-apps max-requests max-requests-delta max-vars
max-worker-lifetime max-worker-lifetime-delta mem-collector-freq metric metric-alarm metric-dir
metric-threshold metrics-dir mime-file mimefile min-worker-lifetime mode module mongrel2 mono-app
mono-assembly mono-config mono-exec mono-gc-freq mono-index mono-key mono-version mount
mount-as-emperor mount-as-vassal mount-check mountpoint-check mule-harakiri mule-reload-mercy mules
multicast multicast-loop need-plugin need-plugins not-alarm-log not-log-alarm notify-socket
offload-thread offload-threads optimize pam pam-user paste pause pecan perl-arg perl-args
perl-auto-reload perl-auto-reload-ignore perl-exec perl-exec-post-fork perl-local-lib
php-allowed-docroot php-allowed-ext php-allowed-script php-app php-app-bypass php-app-qs php-config
php-config-append php-constant php-docroot php-exec-after php-exec-before php-exec-begin
php-exec-end php-fallback php-fallback-qs php-fallback2 php-index php-ini php-ini-append
php-sapi-name php-server-software php-set php-var ping ping-timeout plugin plugin-dir plugins
plugins-dir post-buffering post-buffering-bufsize post-pymodule-alias pp print-sym print-symbol
privileged-binary-patch privileged-binary-patch-arg processes profiler protocol psgi pty-connect
pty-exec pty-socket pty-uconnect pull-header pump puwsgi-socket py py-auto-reload
py-auto-reload-ignore py-autoreload py-executable py-import py-program-name py-programname
py-sharedarea py-sys-executable py-tracebacker pyargv pyhome pyimport pymodule-alias pypy-eval
pypy-eval-post-fork pypy-exec pypy-exec-post-fork pypy-home pypy-ini-paste pypy-lib pypy-paste
pypy-pp pypy-python-path pypy-pythonpath pypy-setup pypy-wsgi pypy-wsgi-file pyrun python
python-auto-reload python-autoreload python-import python-path python-raw python-worker-override
pythonpath queue queue-blocksize queue-store queue-store-sync rack rados-mount rados-timeout rails
raw-modifier1 raw-modifier2 raw-socket rawrouter rawrouter-buffer-size rawrouter-events
rawrouter-fallback rawrouter-gracetime rawrouter-harakiri rawrouter-max-retries rawrouter-processes
rawrouter-quiet rawrouter-ss rawrouter-stats rawrouter-stats-server rawrouter-subscription-server
rawrouter-subscription-slot rawrouter-timeout rawrouter-to rawrouter-use-base
rawrouter-use-code-string rawrouter-use-pattern rawrouter-workers rawrouter-zerg rb-gc-freq rb-lib
rb-require rbrequire rbtimer reload reload-on-as reload-on-exception-repr reload-on-exception-type
reload-on-exception-value reload-on-fd reload-on-rss rem-header remap-modifier req-logger require
response-header-collect response-headers-limit response-route response-route-host response-route-if
response-route-if-not response-route-label response-route-qs response-route-referer
response-route-remote-addr response-route-remote-user response-route-run response-route-status
response-route-uri response-route-user-agent resume ring-app ring-load route route-host route-if
route-if-not route-label route-qs route-referer route-remote-addr route-remote-user route-run
route-uri route-user-agent rpc-max rrdtool rrdtool-freq rrdtool-lib rsyslog-packet-size ruby-gc-freq
ruby-lib ruby-require rubyrequire rvm rvm-path safe-fd scgi-modifier1 scgi-modifier2 scgi-nph-socket
scgi-socket segfault-alarm shared-import shared-py-import shared-pyimport shared-python-import
shared-rb-require shared-rbrequire shared-require shared-ruby-require shared-rubyrequire
shared-socket sharedarea signal signal-bufsize signal-rbtimer signal-timer signals-bufsize sni
sni-dir sni-dir-ciphers sni-regexp snmp-community socket socket-protocol socket-rcvbuf socket-sndbuf
socket-timeout spooler spooler-chdir spooler-external spooler-freq spooler-frequency
spooler-harakiri spooler-import spooler-max-tasks spooler-processes spooler-py-import
spooler-pyimport spooler-python-import sqlite sqlite3 ssl-session-timeout ssl-sessions-timeout
ssl-socket ssl-tmp-dir sslrouter sslrouter-buffer-size sslrouter-events sslrouter-fallback
sslrouter-gracetime sslrouter-harakiri sslrouter-max-retries sslrouter-processes sslrouter-quiet
sslrouter-session-context sslrouter-ss sslrouter-stats sslrouter-stats-server
sslrouter-subscription-server sslrouter-timeout sslrouter-to sslrouter-use-base
sslrouter-use-code-string sslrouter-use-pattern sslrouter-workers sslrouter-zerg sslrouter2 st
static-cache-paths static-cache-paths-name static-check static-expires static-expires-mtime
static-expires-path-info static-expires-path-info-mtime static-expires-type
static-expires-type-mtime static-expires-uri static-expires-uri-mtime static-gzip static-gzip-dir
static-gzip-ext static-gzip-prefix static-gzip-suffix static-index static-map static-map2
static-safe static-skip-ext stats-push stats-pusher-default-freq stats-pushers-default-freq stop
subscribe subscribe-freq subscribe-to subscribe-with-modifier1 subscribe2 subscription-algo
subscription-notify-socket subscription-tolerance subscriptions-credentials-check
subscriptions-sign-check subscriptions-sign-check-tolerance subscriptions-sign-skip-uid suspend
suwsgi-socket symcall symcall-post-fork symcall-register-rpc tcp-fast-open tcp-fastopen test
thread-stack-size thread-stacksize threads threads-stack-size threads-stacksize timer tornado
touch-chain-reload touch-mules-reload touch-signal touch-spoolers-reload touch-workers-reload
tuntap-device tuntap-device-rule tuntap-router tuntap-router-firewall-in tuntap-router-firewall-out
tuntap-router-route tuntap-router-stats udp ugreen-stacksize umount-as-emperor umount-as-vassal
undeferred-shared-socket unprivileged-binary-patch unprivileged-binary-patch-arg upload-progress
uwsgi-socket v8-gc-freq v8-jsgi v8-load v8-module-path v8-preemptive vassal-cap vassal-set
vassal-sos vassal-sos-backlog vassals-cap vassals-include vassals-include-before vassals-inherit
vassals-inherit-before vassals-set vassals-start-hook vassals-stop-hook venv virtualenv
wait-for-socket wait-for-socket-timeout web3 webdav-add-collection-prop
webdav-add-collection-prop-comp webdav-add-collection-prop-href webdav-add-object-prop
webdav-add-object-prop-comp webdav-add-object-prop-href webdav-add-option webdav-add-prop
webdav-add-prop-comp webdav-add-prop-href webdav-add-rtype-collection-prop
webdav-add-rtype-object-prop webdav-add-rtype-prop webdav-class-directory webdav-css webdav-div
webdav-javascript webdav-js webdav-lock-cache webdav-mount webdav-principal-base webdav-skip-prop
websocket-max-size websocket-ping-freq websocket-pong-tolerance websockets-max-size
websockets-ping-freq websockets-pong-tolerance weight whitelist worker-exec worker-exec2
worker-mount worker-reload-mercy workers write-errors-tolerance wsgi wsgi-env-behavior
wsgi-env-behaviour wsgi-file wsgi-lite xslt-content-type xslt-docroot xslt-ext xslt-stylesheet
xslt-var zerg zerg-pool zerg-server zergpool zeromq zeromq-socket zmq zmq-socket
"""

_APPLICATION_FLAGS = """
abstract-socket alarm-list alarms-list autoload cache-no-expire cache-report-freed-items
cache-use-last-modified carbon-name-resolve carbon-no-workers carbon-resolve-names
carbon-use-metrics catch-exceptions cflags cgi-async-max-attempts cgi-close-stdin-on-eof
cgi-do-not-kill-on-error cgi-from-docroot cgi-mode cgi-optimize cgi-optimized cgi-path-info cheap
cheaper-algo-list cheaper-algos-list cheaper-busyness-verbose cheaper-list check-cache
check-static-docroot clock-list clocks-list close-on-exec close-on-exec2 command-mode config-py
die-on-idle disable-logging disable-sendfile disable-write-exception dot-h dump-options
early-emperor emperor-graceful-shutdown emperor-magic-exec emperor-no-blacklist emperor-nofollow
emperor-tyrant emperor-tyrant-nofollow enable-metrics enable-proxy-protocol enable-threads
end-blacklist end-whitelist fastrouter-cheap fastrouter-fallback-on-no-key fastrouter-use-cache
fastrouter-use-socket fiber force-gateway forkptyrouter-cheap freebind geoip-use-disk
gevent-early-monkey-patch gevent-monkey-patch gevent-wait-for-hub greenlet gridfs-debug
harakiri-no-arh harakiri-verbose honour-range http-auto-chunked http-auto-gzip http-cheap
http-chunked-input http-enable-proxy-protocol http-keepalive http-manage-expect http-manage-rtsp
http-manage-source http-raw-body http-use-cache http-use-socket http-websockets https-export-cert
ignore-script-name ignore-sigpipe ignore-write-errors imperial-monitor-list imperial-monitors-list
ksm lazy lazy-apps ldap-schema ldap-schema-ldif log-4xx log-5xx log-format-strftime log-master
log-master-req-stream log-master-stream log-micros log-x-forwarded-for log-zero
logformat-strftime logger-list loggers-list loop-list loops-list lua-gc-freq lua-shell luashell
manage-script-name memory-report metric-dir-restore metrics-dir-restore metrics-no-cores mule
mule-msg-size nagios need-app never-swap no-default-app no-defer-accept no-fd-passing
no-harakiri-after-req-hook no-harakiri-arh no-orphans no-server no-site no-threads-wait notfound-log
paste-logger pcre-jit perl-no-die-catch perl-no-plack perl-version persistent-ipcsem php-dump-config
plshell plshell-oneshot plugin-list plugins-list propagate-touch psgi-enable-psgix-io pty-input
pty-log pty-no-isig py-call-osafterfork py-call-uwsgi-fork-hooks pyshell pyshell-oneshot
python-version rawrouter-cheap rawrouter-use-cache rawrouter-use-socket rawrouter-xclient rb-thread
rb-threads rbshell rbshell-oneshot rbthread rbthreads reaper reload-on-exception reload-os-env
reuse-port router-list routers-list rsyslog-split-messages show-config shutdown-sockets
single-interpreter skip-atexit skip-atexit-teardown skip-zero snmp so-keepalive so-send-timeout
so-write-timeout socket-send-timeout socket-write-timeout spooler-ordered spooler-quiet
ssl-enable-sslv3 ssl-enable-tlsv1 ssl-enable3 ssl-option ssl-session-use-cache
ssl-sessions-use-cache ssl-verbose ssl-verify-depth sslrouter-cheap sslrouter-sni
sslrouter-use-cache sslrouter-use-socket stackless start-unsubscribed start_response-nodelay
static-gzip-all subscription-dotsplit subscriptions-use-credentials symcall-use-next
tcp-fast-open-client tcp-fastopen-client tcp-nodelay threaded-logger thunder-lock
tuntap-use-credentials ugreen unsubscribe-on-graceful-reload use-abort vhost vhost-host
write-errors-exception-only wsgi-accept-buffer wsgi-accept-buffers wsgi-disable-file-wrapper
wsgi-strict zabbix-template zerg-fallback
"""

_CRON = """
cron-curl cron-curl-legion curl-cron curl-cron-legion legion-cron-curl legion-curl-cron
"""

_LOGS = """
log-drain log-encoder log-filter log-route log-socket log-syslog log-truncate log-zeromq
"""

CRON = frozenset(_CRON.split())
"""Options that fetch URLs on a schedule."""

LOGS = frozenset(_LOGS.split())
"""Options that filter, encode or route log lines."""

LOCKS = frozenset(("flock", "flock2", "flock-wait", "flock-wait2"))
"""Options that use a lock file to prevent a second master."""

TRUE = ("", "1", "true", "yes", "on")
POST_APP_HOOKS = ("exec-post-app", "hook-post-app")
PRE_APP_HOOKS = ("exec-pre-app", "hook-pre-app")
SETUP = (*PRE_APP_HOOKS, *POST_APP_HOOKS, "wait-for-socket")
"""Application options that uWSGI completes before it starts its daemons.

With `lazy-apps`, each worker runs the hooks, and the daemons do not wait for them.
"""

UNSUPPORTED = {
    "exit": ("this option aborts startup", ""),
    "immediate-gid": ("unsupported option", "use gid"),
    "immediate-uid": ("unsupported option", "use uid"),
    "inject-after": ("unsupported option", "use include"),
    "inject-before": ("unsupported option", "use include"),
    "resolve": ("unsupported option", "write the address into a file and use @(file)"),
}
"""Rejected options, each with its error message and advice."""

WITHOUT_ARGUMENT = frozenset((*_APPLICATION_FLAGS.split(), "exit", "log-syslog", "log-truncate"))
"""The ignored and rejected options that take no command-line argument."""

SHORT = {
    "A": "sharedarea",
    "C": "chmod",
    "H": "home",
    "J": "test",
    "L": "disable-logging",
    "O": "optimize",
    "Q": "spooler",
    "R": "max-requests",
    "T": "enable-threads",
    "a": "abstract-socket",
    "b": "buffer-size",
    "c": "cgi-mode",
    "i": "single-interpreter",
    "j": "json",
    "l": "listen",
    "m": "memory-report",
    "p": "processes",
    "r": "reaper",
    "s": "socket",
    "t": "harakiri",
    "v": "max-vars",
    "w": "module",
    "x": "xml",
    "y": "yaml",
    "z": "socket-timeout",
}
"""The long names of uWSGI's short command-line options."""

_application: set[str] = set()


def get_application_options() -> set[str]:
    """Return the ignored application server options: workers, routers, caches and the Emperor.

    The set is built on first use, because it would take 1% of the startup time.
    """
    if not _application:
        _application.update((_APPLICATION + _APPLICATION_FLAGS).split())
    return _application


def is_lazy(settings: Iterable[tuple[str, str]]) -> bool:
    """Return whether these names and values make each worker of uWSGI load the application."""
    values = {value.lower() for name, value in settings if name in ("lazy", "lazy-apps")}
    return bool(values) and values.issubset(TRUE)
