# Installs what the installer of a wheel otherwise provides: the Python files and the command.
if(NOT LOWSUPER_PYTHON AND CMAKE_CROSSCOMPILING)
  set(LOWSUPER_PYTHON /usr/bin/python3)
elseif(NOT LOWSUPER_PYTHON)
  set(LOWSUPER_PYTHON "${Python_EXECUTABLE}")
endif()
if(LOWSUPER_PYTHON MATCHES " ")
  set(LOWSUPER_PYTHON "/usr/bin/env -S '${LOWSUPER_PYTHON}'")
endif()
if(NOT LOWSUPER_SITE_DIR)
  set(extend_path [[
from os.path import dirname, isdir, realpath

prefix = dirname(dirname(realpath(__file__)))
if isdir(f"{prefix}/lowsuper"):
    sys.path.insert(0, prefix)
]])
endif()
file(CONFIGURE OUTPUT bin/lowsuper @ONLY CONTENT [[
#!@LOWSUPER_PYTHON@
import sys
@extend_path@
from lowsuper.cli import main_and_exit

if __name__ == "__main__":
    main_and_exit(sys.argv[1:])
]])
install(PROGRAMS "${CMAKE_CURRENT_BINARY_DIR}/bin/lowsuper" DESTINATION bin)

# An editable installation may have left the host's binaries in the source tree.
install(DIRECTORY ../lowsuper/ DESTINATION "${package_dir}"
  REGEX "/(__pycache__|lowsuper-helper|lowsuper-init|[^/]*\\.so)$" EXCLUDE)

cmake_path(APPEND init .. "${package_dir}" lowsuper-init)
file(CREATE_LINK "${init}" "${CMAKE_CURRENT_BINARY_DIR}/bin/lowsuper-init" SYMBOLIC)
install(FILES "${CMAKE_CURRENT_BINARY_DIR}/bin/lowsuper-init" DESTINATION sbin)

if(NOT CMAKE_CROSSCOMPILING)  # the target's Python may be another version
  cmake_path(APPEND installed "\${CMAKE_INSTALL_PREFIX}" "${package_dir}")
  install(CODE "execute_process(COMMAND \"${Python_EXECUTABLE}\" -m compileall -q
    -d \"${installed}\" \"\$ENV{DESTDIR}${installed}\" COMMAND_ERROR_IS_FATAL ANY)")
endif()
