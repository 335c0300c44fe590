# Manual pages and completions for shells, where man(1) and the shells look for them, and the
# sources of all pages, where `lowsuper help` does.
if(SKBUILD_DATA_DIR)
  set(share "${SKBUILD_DATA_DIR}/share")
else()
  set(share share)
endif()

# Highlighting would require Pygments. docutils writes its messages into the page.
set(options --writer=manpage --syntax-highlight=none)
if(LOWSUPER_WERROR)
  list(APPEND options --halt=warning)
endif()

file(GLOB pages CONFIGURE_DEPENDS "${CMAKE_CURRENT_SOURCE_DIR}/*.[0-9].rst")
foreach(page IN LISTS pages)
  cmake_path(GET page STEM LAST_ONLY name)
  string(REGEX MATCH "[0-9]$" section "${name}")
  add_custom_command(
    OUTPUT "${name}"
    COMMAND Python::Interpreter -m docutils ${options} "${page}" "${name}"
    COMMAND Python::Interpreter "${CMAKE_CURRENT_SOURCE_DIR}/manpage.py" "${name}"
    DEPENDS "${page}" manpage.py
    VERBATIM)
  list(APPEND made "${name}")
  install(FILES "${CMAKE_CURRENT_BINARY_DIR}/${name}" DESTINATION "${share}/man/man${section}")
endforeach()

file(GLOB sources CONFIGURE_DEPENDS "${CMAKE_CURRENT_SOURCE_DIR}/*.rst")
install(FILES ${sources} DESTINATION "${share}/doc/lowsuper")

# SHELL FILE DIRECTORY
function(add_completion shell name directory)
  # Without bytecode, the command would import every subcommand, and so the C extension.
  set(program "from lowsuper.commands.completion import make_${shell} as make")
  string(APPEND program "$<SEMICOLON> print(make(), end='')")
  add_custom_command(
    OUTPUT "${shell}/${name}"
    COMMAND "${CMAKE_COMMAND}" -E make_directory "${shell}"
    COMMAND "${CMAKE_COMMAND}" -E env PYTHONDONTWRITEBYTECODE=1 "PYTHONPATH=${source_root}"
            "$<TARGET_FILE:Python::Interpreter>" -c "${program}"
            > "${shell}/${name}"
    VERBATIM)
  install(FILES "${CMAKE_CURRENT_BINARY_DIR}/${shell}/${name}" DESTINATION "${share}/${directory}")
endfunction()
cmake_path(GET CMAKE_CURRENT_SOURCE_DIR PARENT_PATH source_root)
add_completion(bash lowsuper bash-completion/completions)
add_completion(zsh _lowsuper zsh/site-functions)
add_completion(fish lowsuper.fish fish/vendor_completions.d)
add_custom_target(docs ALL DEPENDS ${made} bash/lowsuper zsh/_lowsuper fish/lowsuper.fish)
