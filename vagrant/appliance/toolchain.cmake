# A CMake toolchain file for Debian's cross compilers. Select one with -DTRIPLET=aarch64-linux-gnu
# or -DTRIPLET=arm-linux-gnueabihf.
set(CMAKE_SYSTEM_NAME Linux)
string(REGEX MATCH "^[^-]+" CMAKE_SYSTEM_PROCESSOR "${TRIPLET}")
set(CMAKE_C_COMPILER ${TRIPLET}-gcc)
set(CMAKE_TRY_COMPILE_PLATFORM_VARIABLES TRIPLET)
