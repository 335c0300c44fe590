# Sets musl_flags to the options that make the C compiler use musl, if it can.
#
# Static glibc runs some forty CPUID instructions before main(). In a virtual machine each one traps
# to the hypervisor, which adds about 0.3 ms to every start of a daemon.
#
# CMake supports only one C compiler, and the extensions need the C library that Python uses.
# musl-gcc is a script that passes a specs file to gcc, so the programs get that option directly.
include(CheckCSourceCompiles)
include(CMakePushCheckState)

find_program(LOWSUPER_MUSL_GCC musl-gcc)
if(LOWSUPER_MUSL_GCC)
  file(STRINGS "${LOWSUPER_MUSL_GCC}" wrapper REGEX "-specs")
  if(wrapper MATCHES "-specs[ =]\"?([^\" ]+)")
    # The specs file hides the system's include directories, which contain the kernel headers.
    list(TRANSFORM CMAKE_C_IMPLICIT_INCLUDE_DIRECTORIES PREPEND -idirafter OUTPUT_VARIABLE flags)
    list(APPEND flags "-specs=${CMAKE_MATCH_1}")
    # This check fails with clang, and with a compiler for another architecture.
    cmake_push_check_state(RESET)
    list(JOIN flags " " CMAKE_REQUIRED_FLAGS)
    set(CMAKE_REQUIRED_LINK_OPTIONS -static -no-pie)
    check_c_source_compiles("
      #include <linux/capability.h>
      #include <unistd.h>
      #ifdef __GLIBC__
      #error the specs file was ignored
      #endif
      int main(void) { return getpid(); }" LOWSUPER_MUSL_WORKS)
    cmake_pop_check_state()
  endif()
endif()

if(LOWSUPER_MUSL_WORKS)
  set(musl_flags ${flags})
else()
  message(STATUS "Linking the programs with glibc; with musl-gcc they are smaller and start faster")
endif()
