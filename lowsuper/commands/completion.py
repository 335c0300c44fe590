"""`lowsuper completion SHELL`: generate a completion script for bash, zsh or fish.

Subcommands and options come from `core.verbs` and `commands.subcommands`. The script queries
the master for daemon names at completion time, and offers none if no master is running.
"""

from __future__ import annotations

from collections.abc import Iterator

from lowsuper.commands import screen
from lowsuper.commands.subcommands import (
    COMMON_OPTIONS,
    LOCAL_SUBCOMMANDS,
    SPECIFIC_OPTIONS,
    UsageError,
    list_options,
)
from lowsuper.config.daemon import keys
from lowsuper.config.instance import options
from lowsuper.core.verbs import NONE, SUBCOMMANDS
lazy from lowsuper.commands.subcommands import Invocation

SHELLS = ("bash", "zsh", "fish")
_VALUES = {
    "color": "auto always never",
    "signal": "HUP INT QUIT USR1 USR2 TERM KILL STOP CONT",
    "instance": "",  # completed dynamically from the running masters
}


def write(call: Invocation) -> int:
    """Print the completion script for a shell."""
    shell = call.names[0]
    if shell not in SHELLS:
        raise UsageError(
            f"completion: unsupported shell {shell}; expected one of {', '.join(SHELLS)}"
        )
    screen.write({"bash": make_bash, "zsh": make_zsh, "fish": make_fish}[shell]())
    return 0


def describe_subcommands() -> dict[str, str]:
    """Return the one-line description of every subcommand, keyed by name."""
    return {
        **{name: subcommand.description for name, subcommand in SUBCOMMANDS.items()},
        **LOCAL_SUBCOMMANDS,
    }


def _option_flags(subcommand: str) -> str:
    """Return a subcommand's long and short options as a space-separated list."""
    flags: dict[str, None] = {}
    for each in list_options(subcommand):
        flags[f"--{each.name}"] = None
        if each.letter:
            flags[f"-{each.letter}"] = None
    return " ".join(flags)


def _subcommands_with_names() -> list[str]:
    """Return the subcommands that accept daemon names."""
    return [
        name
        for name, subcommand in SUBCOMMANDS.items()
        if subcommand.operands != NONE and name != "completion"
    ]


_BASH = """\
# bash completion for lowsuper: source <(lowsuper completion bash)
_lowsuper() {
    local cur=${COMP_WORDS[COMP_CWORD]} line=${COMP_LINE:0:COMP_POINT} word verb= before= master=()
    local words=() i
    # COMP_WORDS is also split at ":" and "=", which daemon names may contain.
    read -ra words <<< "$line"
    [[ $line == *[[:space:]] ]] && words+=("")
    local last=$((${#words[@]} - 1)) whole
    whole=${words[last]}
    for ((i = 1; i < last; i++)); do
        word=${words[i]}
        case $word in
            -n) ((i++)); [[ $verb == logs ]] || master=(-n "${words[i]}") ;;
            --instance) ((i++)); master=(-n "${words[i]}") ;;
            --instance=*) master=(-n "${word#*=}") ;;
            %(valued)s) [[ $verb || $word == --* ]] && ((i++)) ;;
            -*) ;;
            *) [[ $verb ]] || verb=$word ;;
        esac
    done
    before=${words[last - 1]}
    local found=
    if [[ $verb == logs && $before == -n ]]; then
        return
    fi
    case $before in
        -n|--instance)
            found=$(command lowsuper instances 2>/dev/null | awk 'NR > 1 { print $1 }') ;;
        --color) found="%(color)s" ;;
        -s|--signal) found="%(signal)s" ;;
        --timeout|--lines) return ;;
        *)
            case $verb in
                "") found="%(verbs)s" ;;
%(cases)s
            esac
            if [[ $whole != -* ]]; then
                case $verb in
                    %(named)s)
                        found=$(command lowsuper "${master[@]}" list 2>/dev/null) ;;
                    completion) found="%(shells)s" ;;
                    help) found="%(keys)s" ;;
                    example) found=$(command lowsuper example 2>/dev/null | cut -d ' ' -f 1) ;;
                    *) [[ $verb ]] && found= ;;
                esac
            fi ;;
    esac
    local IFS=$'\\n'
    COMPREPLY=($(compgen -W "$(printf '%%s\\n' ${found// /$'\\n'})" -- "$whole"))
    case $verb in
        ""|run|check|enter|doctor|boot|convert)
            local files=($(compgen -f -- "$whole"))
            COMPREPLY+=("${files[@]}") ;;
    esac
    # Readline replaces only the text after the last ":" or "=".
    local front=${whole%%"$cur"}
    COMPREPLY=("${COMPREPLY[@]#"$front"}")
}
complete -o filenames -F _lowsuper lowsuper
"""


def _list_keys() -> str:
    """Return all daemon keys and master options, as completions for `lowsuper help`."""
    return " ".join(dict.fromkeys((*keys.NAMES, *options.NAMES)))


def make_bash() -> str:
    """Return the bash completion script."""
    valued = [
        each
        for each in (*SPECIFIC_OPTIONS, *COMMON_OPTIONS)
        if each.metavar and each.name != "instance"
    ]
    letters = [f"-{each.letter}" for each in valued if each.letter and each.letter != "n"]
    cases = "\n".join(
        f'                {name}) found="{_option_flags(name)}" ;;' for name in SUBCOMMANDS
    )
    return _BASH % {
        "valued": "|".join([*(f"--{each.name}" for each in valued), *letters]),
        "color": _VALUES["color"],
        "signal": _VALUES["signal"],
        "verbs": " ".join(describe_subcommands()),
        "cases": cases,
        "named": "|".join(_subcommands_with_names()),
        "shells": " ".join(SHELLS),
        "keys": _list_keys(),
    }


_ZSH = """\
#compdef lowsuper
# zsh completion for lowsuper: save this script as _lowsuper in a directory in $fpath.
_lowsuper_names() {
    local -a found
    found=(${(f)"$(_call_program names command lowsuper $1 list 2>/dev/null)"})
    compadd -a found
}
_lowsuper_instances() {
    local -a found
    found=(${${(f)"$(_call_program instances command lowsuper instances 2>/dev/null)"}[2,-1]%%%% *})
    compadd -a found
}
_lowsuper() {
    local -a verbs master
    local verb i
    verbs=(
%(verbs)s
    )
    for ((i = 2; i < CURRENT; i++)); do
        case $words[i] in
            -n|--instance) ((i++)); master=(-n $words[i]) ;;
            --instance=*) master=(-n ${words[i]#*=}) ;;
            -*) ;;
            *) verb=$words[i]; break ;;
        esac
    done
    case $verb in
        "")
            if [[ $words[CURRENT-1] == (-n|--instance) ]]; then
                _lowsuper_instances
            else
                _describe -t verbs subcommand verbs
                _files
            fi ;;
%(cases)s
        run|check|enter|doctor|boot|convert) _files ;;
        help) compadd %(keys)s ;;
        example) compadd ${(f)"$(command lowsuper example 2>/dev/null | cut -d ' ' -f 1)"} ;;
    esac
}
if [[ $funcstack[1] == _lowsuper ]]; then _lowsuper "$@"; else compdef _lowsuper lowsuper; fi
"""


def _quote(text: str) -> str:
    return "'" + text.replace("'", "'\\''") + "'"


def _zsh_options(subcommand: str) -> Iterator[str]:
    taken: set[str] = set()
    for each in list_options(subcommand):
        text = each.help.replace("[", "(").replace("]", ")").replace(":", ",")
        words = [f"--{each.name}"]
        if each.letter and each.letter not in taken:
            taken.add(each.letter)
            words.append(f"-{each.letter}")
        values = _VALUES.get(each.name, "")
        action = ""
        if values:
            action = f"({values})"
        elif each.name == "instance":
            action = "_lowsuper_instances"
        tail = f":{each.metavar}:{action}" if each.metavar else ""
        for word in words:
            mark = "=" if each.metavar and word.startswith("--") else ""
            yield _quote(f"{word}{mark}[{text}]{tail}")


def make_zsh() -> str:
    """Return the zsh completion script."""
    subcommands = "\n".join(
        " " * 8 + _quote(f"{name}:{text.replace(':', ',')}")
        for name, text in describe_subcommands().items()
    )
    named = _subcommands_with_names()
    cases = []
    for name in SUBCOMMANDS:
        options = " ".join(_zsh_options(name))
        rest = _quote("*:daemon:{_lowsuper_names $master}") if name in named else ""
        if name == "completion":
            rest = _quote(f"1:shell:({' '.join(SHELLS)})")
        cases.append(
            f"        {name}) ((CURRENT -= i - 1)); shift $((i - 1)) words;"
            f" _arguments -s -S {options} {rest} ;;".replace("  ;;", " ;;")
        )
    return _ZSH % {"verbs": subcommands, "cases": "\n".join(cases), "keys": _list_keys()}


def make_fish() -> str:
    """Return the fish completion script."""
    subcommands = describe_subcommands()
    every = " ".join(subcommands)
    lines = [
        "# fish completion for lowsuper: lowsuper completion fish | source",
        "function __lowsuper_master",
        "    set -l words (commandline -opc)",
        "    for i in (seq 2 (count $words))",
        "        switch $words[$i]",
        "            case -n --instance",
        "                test $words[$i] = -n; and contains -- logs $words[1..$i]; and continue",
        "                set -l next (math $i + 1)",
        "                test $next -le (count $words); and printf '%s\\n' -n $words[$next]",
        "                return",
        "            case '--instance=*'",
        "                printf '%s\\n' -n (string replace -- --instance= '' $words[$i])",
        "                return",
        "        end",
        "    end",
        "end",
        f"set -l verbs {every}",
    ]
    before = "not __fish_seen_subcommand_from $verbs"
    for name, text in subcommands.items():
        lines.append(f'complete -c lowsuper -n "{before}" -a {name} -d {_fish_quote(text)}')
    for name in SUBCOMMANDS:
        seen = f"-n '__fish_seen_subcommand_from {name}'"
        lines.append(f"complete -c lowsuper {seen} -f")
        taken: set[str] = set()
        for each in list_options(name):
            letter = f" -s {each.letter}" if each.letter and each.letter not in taken else ""
            taken.add(each.letter)
            values = _VALUES.get(each.name, "")
            if each.name == "instance":
                values = "(command lowsuper instances 2>/dev/null | tail -n +2 | cut -d ' ' -f 1)"
            value_args = f" -x -a {_fish_quote(values)}" if each.metavar else ""
            text = _fish_quote(each.help)
            lines.append(
                f"complete -c lowsuper {seen}{letter} -l {each.name}{value_args} -d {text}"
            )
    live = _fish_quote("(command lowsuper (__lowsuper_master) list 2>/dev/null)")
    names = " ".join(_subcommands_with_names())
    lines.append(f"complete -c lowsuper -n '__fish_seen_subcommand_from {names}' -a {live}")
    for name, words in (
        ("help", _list_keys()),
        ("image", "pull list prune"),
        ("example", "(command lowsuper example 2>/dev/null | cut -d ' ' -f 1)"),
    ):
        seen = f"-n '__fish_seen_subcommand_from {name}'"
        lines.append(f"complete -c lowsuper {seen} -f -a {_fish_quote(words)}")
    shells = _fish_quote(" ".join(SHELLS))
    lines.append(f"complete -c lowsuper -n '__fish_seen_subcommand_from completion' -a {shells}")
    return "\n".join(lines) + "\n"


def _fish_quote(text: str) -> str:
    return "'" + text.replace("\\", "\\\\").replace("'", "\\'") + "'"
