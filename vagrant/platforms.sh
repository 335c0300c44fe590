#!/bin/sh
# Prepare the platforms of tests/root/test_platforms.py from Debian's packages. Run as root on
# Debian for x86-64, after "provision.sh setup":
#
#   sh vagrant/platforms.sh DIRECTORY
#
#   musl      A root with only musl, BusyBox, and a CPython in /usr/local that is built here.
#   qemu      The static qemu-user of Debian 13.
#   linux     The kernel of Debian 11, Linux 5.10, if the mirror still has it.
#
# Each becomes a subdirectory, which later runs reuse. Nothing is installed on the host.

set -eu

here=$(cd "$(dirname "$0")" && pwd -P)
# shellcheck disable=SC1091
. "$here/provision/mirrors.sh"

# unpack SUITE DIRECTORY PACKAGE...
unpack() {
  suite=$1 destination=$2
  shift 2
  fetch_from_debian "$suite" amd64 download "$@"
  for package; do dpkg-deb -x "$package"_*.deb "$destination"; done
}

# Debian has no libraries for musl. zlib is compiled, and its static libffi needs nothing of glibc.
build_libraries() {
  mkdir include lib zlib
  ln -s /usr/include/linux /usr/include/asm-generic /usr/include/x86_64-linux-gnu/asm include
  unpack bookworm ffi libffi-dev
  cp ffi/usr/include/*/*.h include
  cp ffi/usr/lib/*/libffi_pic.a lib/libffi.a
  tar -xf zlib_*.orig.tar.gz -C zlib --strip-components=1
  (cd zlib && musl-gcc -c -O1 -fPIC -DHAVE_UNISTD_H ./*.c && ar rc ../lib/libz.a ./*.o)
  cp zlib/zlib.h zlib/zconf.h include
}

# build_python ROOT. It has neither the module ssl nor lzma.
build_python() {
  fetch_from_debian trixie amd64 source --download-only python3.13 zlib
  build_libraries
  # configure refuses a compiler that names glibc's triplet.
  cat >cc <<END
#!/bin/sh
case \$1 in -print-multiarch | --print-multiarch) exit ;; esac
exec musl-gcc -I'$PWD/include' -L'$PWD/lib' "\$@"
END
  chmod 755 cc
  mkdir python
  tar -xf python3.13_*.orig.tar.xz -C python --strip-components=1
  (
    export PATH="$PWD:$PATH"
    cd python
    ./configure --quiet --disable-test-modules --with-pkg-config=no --without-ensurepip \
      --without-mimalloc --without-static-libpython CC=cc OPT='-O1 -DNDEBUG'
    make --silent --jobs="$(nproc)"
    make --silent install DESTDIR="$1" COMPILEALL_OPTS='-q -j0' >/dev/null
  )
}

make_musl() {
  build_python "$1"
  unpack bookworm busybox busybox-static
  (
    cd "$1"
    mkdir -p bin dev etc home lib proc root run sbin sys usr/bin usr/sbin var/log
    mkdir -m 1777 tmp var/tmp
    printf '%s\n' root:x:0:0::/root:/bin/sh nobody:x:65534:65534::/:/bin/false >etc/passwd
    printf '%s\n' root:x:0: nogroup:x:65534: >etc/group
    echo '127.0.0.1 localhost' >etc/hosts
  )
  # Debian 12's musl lacks DT_RELR, and crashes in the wheel of cryptography.
  unpack trixie musl musl
  cp -L musl/usr/lib/ld-musl-x86_64.so.1 "$1/lib"
  cp busybox/bin/busybox "$1/bin"
  chroot "$1" /bin/busybox --install -s
}

make_qemu() {
  unpack trixie qemu qemu-user
  cp qemu/usr/bin/qemu-x86_64 "$1"
}

make_linux() {
  fetch_from_debian bullseye amd64 download linux-image-cloud-amd64
  unpack bullseye "$1" "$(dpkg-deb --field linux-image-cloud-amd64_*.deb Depends | cut -d' ' -f1)"
}

# prepare NAME: run make_NAME in a scratch directory, unless its result exists.
prepare() (
  [ ! -e "$target/$1" ] || exit 0
  echo "platforms: preparing $target/$1"
  rm -rf "$target/$1.part"
  mkdir -p "$target/$1.part/result"
  cd "$target/$1.part"
  "make_$1" "$PWD/result"
  mv result "$target/$1"
  rm -rf "$target/$1.part"
)

if [ $# -ne 1 ] || [ "${1#-}" != "$1" ]; then
  sed -n '2,/^$/s/^# \{0,1\}//p' "$0" >&2
  exit 2
fi
target=$(realpath -m "$1")
umask 022
prepare musl
prepare qemu

# A mirror drops a release some years after its end. As a condition, prepare would ignore "set -e".
set +e
(set -e; prepare linux)
[ -e "$target/linux" ] || echo "platforms: Debian 11's kernel is unavailable; see above" >&2
