"""Seed inputs for parser fuzzing: typical texts and past regressions."""

from __future__ import annotations

INI = b"""\
[uwsgi]
strict = true
set-placeholder = a=1
set = b=%(a + 1)
env = A=$(HOME)
for = x y
attach-daemon2 = name=%(_),cmd=sleep 1
endfor =
if-env = A
smart-attach-daemon = /run/a.pid,5 sleep 1
else =
attach-daemon = sh -c 'exec sleep %(b)'
endif =
include = m.ini
legion = l 225.1.1.1:4242 98 aes-256-cbc:0123456789abcdef0123456789abcdef
[daemon:web]
command = "/bin/web server" --port 80 ; a comment
requires = y
stop_timeout = 5s
rlimit_nofile = 10:20
env = A=b
ready = exec:true
backoff = 1s..10s
max_restarts = 5/60s
"""

ODD = (
    *(b"\0", b"\r", b"\n", b"\\", b"'", b'"', b"%", b"$(", b"%(", b"@(", b")", b"{", b"[", b"="),
    *(b"\xff", b"\xed\xa0\x80", "\u00b2".encode(), "\u2028".encode(), "\u00a0".encode(), b"\x1c"),
    *(b"-1", b"0", b"1e999", b"NaN", b"18446744073709551616", b"9" * 5000, b"", b" ", b"\t", b","),
    *(b":", b"#", b"-", b"--"),
)
"""Fragments to insert: punctuation, unusual Unicode, invalid UTF-8 and extreme numbers."""

SAMPLES: dict[str, tuple[bytes, ...]] = {
    "ini": (
        INI,
        b"[uwsgi]\nattach-daemon = true\n",
        b"[machine]\nhostname = a\nmount = /dev/sda1:/\n",
    ),
    "yaml": (
        (
            b"uwsgi:\n  attach-daemon: sleep 1\n  env:\n    - A=1\n    - B=%(a)\n"
            b"'daemon:web':\n  command: x\n"
        ),
    ),
    "json": (
        (
            b'{"uwsgi": {"attach-daemon": ["a", "b"], "strict": true, "max-fd": 10},\n'
            b' "daemon:web": {"command": "x", "env": ["A=1"]}}'
        ),
    ),
    "xml": (
        (
            b'<?xml version="1.0"?>\n<uwsgi id="a">\n<attach-daemon>sleep 1</attach-daemon>\n'
            b"<master/><!-- c --><env>A=&lt;</env></uwsgi>"
        ),
    ),
    "keyval": (b"cmd=sleep 1,name=web,freq=3,daemonize,env=A\\=1\\,2", b"cmd='a,b',uid=\"x\""),
    "smart line": (b"/run/a.pid sleep 1", b"/run/a.pid,10 /bin/x -d"),
    "command": (
        b"/bin/web --port 80 'a b' \"c $D\" \\e",
        b"A=1 exec cd /srv && ./run 2>&1 | logger `id` $(a $(b)) ${A:-'b'} # c",
        b"cat <<EOF\nx\nEOF\n",
    ),
    "envfile": (b'# c\nexport A=\'b\nc\' # d\nB="x\\"y\\\nz"\n\nC=1 # 2\n; e\n', b"A=\n"),
    "request": (
        b'{"do":"wait","names":["a","*"],"for":"ready","timeout":1.5,"past":{"a":1}}\n',
        b'{"do":"signal","names":"web","signal":"SIGHUP"}\n',
        b'{"do":"logs","name":"web","lines":10,"follow":true}\n',
        b'{"do":"adopt","name":"web","pid":12,"kill":true}\n',
    ),
    "pattern": (b"web-* web-1", b"[!a-c]?*[x web", b"*a*a*a*a*b aaaaaaaaaaaaaaaaaaaaaaaaaa"),
    "notification": (
        b"READY=1\nSTATUS=up\nMAINPID=12\nWATCHDOG=1\nWATCHDOG_USEC=1000\n",
        b"ERRNO=5\nEXTEND_TIMEOUT_USEC=10\nRELOADING=1\nMONOTONIC_USEC=1\nFDSTORE=1",
        b"STOPPING=1\nWATCHDOG=trigger",
    ),
    "record": (
        (
            b"lowsuper-record 1\npidfile /run/a\\\\b.pid\nboot_id 1-2\nmain 12 345 678\n"
            b"exe /bin/x\nleaf /a\nkeeper_kind \nkeeper \nend\n"
        ),
    ),
    "kernel": (b"root=/dev/sda1 quiet lowsuper.config=/b.ini lowsuper.single lowsuper.debug=1\n",),
    "progress": (b"done mount /proc\nfailed fsck\nagain\nover\n",),
    "passwd": (
        b"root:x:0:0:root:/root:/bin/sh\nweb:x:12:13::/srv:\n",
        b"wheel:x:10:root,web\n",
        b"a:x:" + b"9" * 5000 + b":0:::\n",
    ),
    "command line of init": (
        b"-g\0-r\0TERM:INT\0--grace=3s\0-e\x00143\0--\0/bin/web\0-d",
        b"--on-crash=shell\0--deadline=60\0--console=/dev/ttyS0\0/bin/lowsuper\0--busybox-signals",
        b"-vwpSIGTERM\0--rewrite\x0015:0\0ls",
        b"-V",
        b"--help",
    ),
    "agent": (
        b'{"kind":"Lease","legion":"l","until":12,"token":"3"}',
        (
            b'{"kind":"View","legion":"l","state":"lord","lord":"a","votes":1,"quorum":2,"until":3,'
            b'"nodes":[{"name":"n","valor":1,"uuid":"u","lord":true,"seen":0,"vote":"u","scroll":"",'
            b'"peer":"lowsuper"}],"left_out":0,"note":""}'
        ),
    ),
    "memory": (
        b'{"boot":"boot","legions":{"web":{"at":1,"loose":2,"chosen":[1,"n","u",2,3,4]}}}',
        b'{"boot":"boot","legions":{"web":{"at":1,"loose":2,"chosen":null}}}',
        b'{"boot":"boot","legions":{"web":{"at":1e999,"loose":2,"chosen":null}}}',
    ),
    "fields of a packet": (
        (
            b"legion=l\nvalor=98\nunix=12\nlord=0\nname=n\npid=1\n"
            b"uuid=00000000-0000-0000-0000-000000000001\nchecksum=12\nlord_valor=98\n"
            b"lord_uuid=00000000-0000-0000-0000-000000000001\nscroll=x\nls_seq=5\n"
            b"ls_wish=00000000-0000-0000-0000-000000000001\nls_quorum=2\nls_firm=1\n"
            b"ls_heard=00000000-0000-0000-0000-000000000002:7"
        ),
    ),
    "packet": (b"\x06\0legion\1\0l\x05\0valor\2\x0098\4\0unix\1\x001\4\0name\1\0n\3\0pid\1\x001",),
}
