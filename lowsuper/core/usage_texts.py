"""The `--help` texts of the commands that parse their own arguments; `verbs` has the others.

They are apart from the commands, so that `lowsuper help` can search them without loading those.
"""

from __future__ import annotations

RUN = """\
usage: lowsuper run [FILE] [--only NAMES] [-d LOGFILE] [--OPTION [VALUE]]...
       lowsuper run [FILE] [OPTION]... -- COMMAND [ARGUMENT]...

The first form supervises the daemons of FILE, by default ./lowsuper.ini, until
Ctrl-C or lowsuper shutdown. Any option of the file can be added.

  --only NAMES     start only these daemons, groups or patterns, such as
                   db,redis, and their dependencies; lowsuper start adds others
  -d LOGFILE       run in the background, and write the output to LOGFILE

The second form starts the daemons, waits until all are ready, runs COMMAND, and
stops the daemons when COMMAND exits. It uses ./lowsuper.ini only with --only.

  --timeout TIME   maximum time for the daemons to become ready, such as 30s
  --strict         terminate COMMAND if a daemon fails permanently or the master
                   stops
  --quiet, -q      suppress the output of lowsuper and the daemons unless
                   something fails
  --keep-logs DIR  save daemon output in DIR/NAME.log and failure reports in
                   DIR/NAME.why
  --private-localhost
                   give COMMAND its own 127.0.0.1, and publish the ports there
                   instead of on the host; each daemon needs a network
  --allow-socket PATH
                   with --private-localhost, do not hide this Unix socket of the
                   host, or those in this directory; may be repeated

Its exit status is that of COMMAND, 128 + N if signal N killed COMMAND, or:
   78  the configuration is invalid
  125  a daemon did not become ready, could not be stopped, or failed (--strict)
  126  COMMAND cannot be executed
  127  COMMAND was not found
"""

CHECK = """\
Usage: lowsuper check [--json] [--exec] [--strict] [FILE]... [--OPTION VALUE]...

Validate a configuration, including its users, groups, directories and programs.
No daemon is started. The default file is ./lowsuper.ini.

  --json    print the result as JSON
  --exec    run the commands in @(exec://...) substitutions
  --strict  treat unknown options as errors

Exit status: 0 if there are no errors, otherwise 78.
"""

DOCTOR = """\
Usage: lowsuper doctor [--json] [FILE [--OPTION VALUE]...]

Test the kernel features and privileges that lowsuper uses. For each degraded or
missing feature, show the consequence and a fix. The tests change nothing.

  FILE    validate FILE like `lowsuper check`, show only the features that it
          requires, and end with a verdict
  --json  print the result as JSON

Exit status: 0 if all features work, 1 if any is degraded or missing, 78 if FILE
is invalid. With FILE, only the features that it requires affect the status.
An enforcing SELinux policy is always shown, and never affects the status.
"""

CONVERT = """\
usage: lowsuper convert [--edition 1|2] [--images] [--from FORMAT] [OPTION] FILE
       lowsuper convert --tests [OPTION] FILE[:JOB]

Print another supervisor's configuration in lowsuper's format:

  lowsuper convert supervisord.conf > new.ini
  lowsuper check new.ini

  --accept-losses  succeed even if a loss weakens protection or loses data
  --edition N      the edition of the result (default: 2, but 1 for uWSGI)
  --from FORMAT    uwsgi, supervisord, procfile, compose or systemd
  --images         run the services of a Compose file in their images
  --strict         fail if any setting is reported as lost or changed
  --tests          convert the servers of a Compose file or a GitHub workflow
                   for lowsuper run FILE -- TESTS; implies --images
"""

IMAGE = """\
Usage: lowsuper image pull REFERENCE|FILE.ini...
       lowsuper image list [--json]
       lowsuper image prune [--all]

Manage the cache of OCI images.

  pull   fetch an image, or all images of a configuration, even if it is cached;
         running daemons keep their image until lowsuper apply or reload
  list   show the cached images; USED is yes for those of running masters,
         kept for others that prune keeps, and no for those that it deletes
  prune  delete the images that no master, running or stopped, needs

  --all            with prune: ignore stopped masters
  --image-dir DIR  the cache (default: $LOWSUPER_IMAGE_DIR or
                   {cache}; without root,
                   ~/.cache/lowsuper/images)

A REFERENCE is docker://NAME[:TAG], oci-archive:FILE or any other source of
skopeo(1). pull prints the source's digest. sha256:DIGEST and
REFERENCE@sha256:DIGEST name a cached image.
Exit status: 0 on success, 1 on failure, 2 for a usage error, 78 if FILE is
invalid.
"""

ENTER = """\
Usage: lowsuper enter [--user NAME] FILE|NAME|PID [--] [COMMAND [ARGUMENT]...]

Run COMMAND, or a shell, with the namespaces, root directory and users of a
running jail. Select the jail by configuration FILE, by instance NAME, or by
the PID of its lowsuper process or of any process inside it. Requires root.

  --user NAME  run as this user of the jail, or as USER:GROUP (default: root)

The exit status is that of COMMAND, or 128 + N if it was killed by signal N.
It is 125 if the jail cannot be entered, 126 if COMMAND cannot be executed,
and 127 if COMMAND is not found.
"""

BOOT = """\
usage: lowsuper boot [FILE] [--OPTION [VALUE]]...
       lowsuper boot --plan

Set up the system according to the [machine] section of FILE, then supervise
its daemons until shutdown. This command is run by lowsuper-init.
FILE defaults to /etc/lowsuper/init.ini. If the master cannot start with it,
/etc/lowsuper/fallback.ini is used if it exists.

With --plan, write the plan that lets lowsuper-init start daemons marked
start = early before the master. Run it inside the root file system when
building the system image.

Kernel command line options:
  lowsuper.config=FILE  use a different configuration file
  lowsuper.single       start a shell on the console before booting
  lowsuper.debug        log every boot step

See lowsuper(8) and lowsuper-machine(5).
"""
