/*
 * Command-line parsing for lowsuper-init. As system init it receives kernel parameters and ignores
 * unknown ones. As container init it accepts the options of tini(1) and dumb-init(1).
 */
#define _GNU_SOURCE
#include <signal.h>
#include <stdint.h>
#include <string.h>
#include <unistd.h>

#include "init/init.h"
#include "protocol/init_messages.h"

#ifndef LOWSUPER_VERSION
#define LOWSUPER_VERSION "(not from a release)"
#endif

#define NUMBER_MAX 100000000		/* keeps minutes-to-milliseconds conversion in range */
#define SIGNAL_MAX 64

static const char help[] =
	"Usage: lowsuper-init [OPTION...] [--] COMMAND [ARGUMENT...]\n"
	"\n"
	"Run COMMAND under a container init that forwards signals and reaps orphans. When COMMAND\n"
	"exits, terminate the remaining processes and exit with the same status.\n"
	"\n"
	"  -g                       forward signals to the command's process group\n"
	"  -c, --single-child       forward signals only to the command (default)\n"
	"  -r, --rewrite A:B        forward signal A as signal B, or drop it if B is 0\n"
	"      --grace TIME         time for remaining processes to exit before SIGKILL,\n"
	"                           such as 500ms or 1m (default: 3s)\n"
	"  -e CODE                  exit with 0 if the command exits with CODE\n"
	"  -p SIGNAL                receive SIGNAL when the parent process dies\n"
	"  -s                       act as a subreaper (always enabled unless running as PID 1)\n"
	"  -v, --verbose            log each action\n"
	"  -w                       log each reaped orphan\n"
	"  -h, --help               show this help\n"
	"  -V, --version            show the version\n"
	"\n"
	"As PID 1 without a command, lowsuper-init acts as the system init. See lowsuper-init(8)\n"
	"for --on-crash, --start-timeout, --deadline, --console, --roots and --busybox-signals.\n";

static const char *const signal_names[] = {
	[SIGHUP] = "HUP",     [SIGINT] = "INT",	      [SIGQUIT] = "QUIT",   [SIGILL] = "ILL",
	[SIGTRAP] = "TRAP",   [SIGABRT] = "ABRT",     [SIGBUS] = "BUS",	    [SIGFPE] = "FPE",
	[SIGKILL] = "KILL",   [SIGUSR1] = "USR1",     [SIGSEGV] = "SEGV",   [SIGUSR2] = "USR2",
	[SIGPIPE] = "PIPE",   [SIGALRM] = "ALRM",     [SIGTERM] = "TERM",   [SIGSTKFLT] = "STKFLT",
	[SIGCHLD] = "CHLD",   [SIGCONT] = "CONT",     [SIGSTOP] = "STOP",   [SIGTSTP] = "TSTP",
	[SIGTTIN] = "TTIN",   [SIGTTOU] = "TTOU",     [SIGURG] = "URG",	    [SIGXCPU] = "XCPU",
	[SIGXFSZ] = "XFSZ",   [SIGVTALRM] = "VTALRM", [SIGPROF] = "PROF",   [SIGWINCH] = "WINCH",
	[SIGIO] = "IO",	      [SIGPWR] = "PWR",	      [SIGSYS] = "SYS",
};

/* Return the rest of `text` after `prefix`, or NULL if it does not start with `prefix`. */
static char *skip_prefix(char *text, const char *prefix)
{
	while (*prefix)
		if (*text++ != *prefix++)
			return NULL;
	return text;
}

/* Parse a leading decimal number and point `*end` past it. Returns -1 if missing or too large. */
static int read_number(char *text, char **end)
{
	int value = 0;

	*end = text;
	while (**end >= '0' && **end <= '9' && value < NUMBER_MAX)
		value = value * 10 + (*(*end)++ - '0');
	return *end == text || value >= NUMBER_MAX ? -1 : value;
}

/* Parse `text` as an integer from 0 to `max`. Returns -1 if it is invalid. */
static int parse_integer(char *text, int max)
{
	char *end;
	const int value = read_number(text, &end);

	return *end || value > max ? -1 : value;
}

/* Parse a signal number or name, with an optional SIG prefix. Returns -1 if it is invalid. */
static int parse_signal(char *text)
{
	char *const name = skip_prefix(text, "SIG") ? text + 3 : text;

	for (int i = 1; i < (int)(sizeof signal_names / sizeof *signal_names); i++)
		if (signal_names[i] && !strcmp(name, signal_names[i]))
			return i;
	return parse_integer(text, SIGNAL_MAX);
}

/* Parse a duration into milliseconds. Returns -1 if it is invalid. */
static int64_t parse_duration(char *text)
{
	char *unit;
	const int64_t value = read_number(text, &unit);

	if (value < 0 || !strcmp(unit, "ms"))
		return value;
	if (!*unit || !strcmp(unit, "s"))
		return value * 1000;
	return !strcmp(unit, "m") ? value * 60000 : -1;
}

void drop_boot_image(char **envp)
{
	char **kept = envp;

	for (; *envp; envp++)
		if (!skip_prefix(*envp, "BOOT_IMAGE="))
			*kept++ = *envp;
	*kept = NULL;
}

void read_container_variables(struct container_options *options, char **envp)
{
	for (; *envp; envp++)
		if (skip_prefix(*envp, "TINI_KILL_PROCESS_GROUP=")) /* any value, as in tini */
			options->to_group = 1;
}

int parse_system_option(struct system_options *options, char *arg)
{
	static const char *const crash_actions[] = {
		[LOWSUPER_INIT_CRASH_SHELL] = "shell",
		[LOWSUPER_INIT_CRASH_REBOOT] = "reboot",
		[LOWSUPER_INIT_CRASH_HOLD] = "hold",
	};
	char *value;

	if (*arg == '/') {
		options->program = arg;
		return 1;
	}
	if (!strcmp(arg, "--busybox-signals")) {
		options->busybox_signals = 1;
		return 1;
	}
	if (skip_prefix(arg, "--roots=")) {
		options->roots = arg;
		return 1;
	}
	if ((value = skip_prefix(arg, "--root=")) && (*value == 'a' || *value == 'b') && !value[1]) {
		options->root = *value - 'a';
		return 1;
	}
	if ((value = skip_prefix(arg, "--start-timeout="))) {
		const int seconds = parse_integer(value, INT32_MAX / 1000);

		if (seconds >= 0)
			options->start_timeout_ms = (int64_t)seconds * 1000;
		return seconds >= 0;
	}
	if ((value = skip_prefix(arg, "--console="))) {
		options->console = value;
		return 1;
	}
	if ((value = skip_prefix(arg, "--deadline="))) {
		const int seconds = parse_integer(value, INT32_MAX / 1000);

		if (seconds > 0)
			options->deadline_ms = (int64_t)seconds * 1000;
		return seconds > 0;
	}
	if ((value = skip_prefix(arg, "--on-crash=")))
		for (int i = 0; i < (int)(sizeof crash_actions / sizeof *crash_actions); i++)
			if (!strcmp(value, crash_actions[i])) {
				options->on_crash = i;
				return 1;
			}
	return 0;
}

/* log_line() is unsuitable here: it truncates long text and drops it if the pipe is full. */
static _Noreturn void print_and_exit(const char *text)
{
	size_t size = 0;

	while (text[size])
		size++;
	_exit(write(STDOUT_FILENO, text, size) < 0);
}

static _Noreturn void usage_error(const char *arg, const char *problem)
{
	log_line(STDERR_FILENO, arg, problem, NULL);
	log_line(STDERR_FILENO,
		 "usage: lowsuper-init [OPTION...] [--] COMMAND [ARGUMENT...], or --help", NULL);
	_exit(EXIT_FAILED);
}

static int parse_rewrite(struct container_options *options, char *value)
{
	char *second = value;
	int from, to;

	while (*second && *second != ':')
		second++;
	if (!*second)
		return 0;
	*second = '\0';
	from = parse_signal(value);
	to = parse_signal(second + 1);
	*second = ':';
	if (from <= 0 || to < 0)
		return 0;
	options->signal_map[from] = (unsigned char)to;
	return 1;
}

/* Apply an option that takes a value. Returns 0 if the value is invalid. */
static int apply_value(struct container_options *options, char letter, char *value)
{
	if (letter == 'r')
		return parse_rewrite(options, value);
	if (letter == 'p') {
		options->death_signal = parse_signal(value);
		return options->death_signal > 0;
	}
	if (letter == 'e') {
		const int code = parse_integer(value, 255);

		if (code >= 0)
			options->is_success[code] = 1;
		return code >= 0;
	}
	options->grace_ms = parse_duration(value);
	return options->grace_ms >= 0;
}

/* Apply an option that takes no value. Returns 0 if the option is unknown. */
static int apply_flag(struct container_options *options, char letter)
{
	if (letter == 'h')
		print_and_exit(help);
	if (letter == 'V')
		print_and_exit("lowsuper-init " LOWSUPER_VERSION "\n");
	if (letter == 'g' || letter == 'c')
		options->to_group = letter == 'g';
	else if (letter == 'v')
		options->is_verbose = 1;
	else if (letter == 'w')
		options->log_reaped = 1;
	else
		return letter == 's';
	return 1;
}

/* Map a long option to its letter ('G' for --grace) and set `*value` to any text after "=". */
static char long_option_letter(char *arg, char **value)
{
	static const struct {
		const char *name;
		char letter;
	} names[] = {
		{ "--single-child", 'c' }, { "--rewrite", 'r' }, { "--grace", 'G' },
		{ "--verbose", 'v' },	   { "--help", 'h' },	 { "--version", 'V' },
	};

	for (size_t i = 0; i < sizeof names / sizeof *names; i++) {
		char *const end = skip_prefix(arg, names[i].name);

		if (end && (!*end || *end == '=')) {
			*value = *end ? end + 1 : NULL;
			return names[i].letter;
		}
	}
	return 0;
}

static int has_value(char letter)
{
	return letter == 'r' || letter == 'p' || letter == 'e' || letter == 'G';
}

/* Parse one option argument and its value as getopt_long(3) does. Returns the remaining ones. */
static char **parse_option(struct container_options *options, char **args)
{
	char *const arg = *args++, *pos = arg + 1, *value = NULL;
	const int is_long = arg[1] == '-';

	do {
		const char letter = is_long ? long_option_letter(arg, &value) : *pos++;

		if (!has_value(letter)) {
			if (value || !apply_flag(options, letter))
				usage_error(arg, ": unknown option or unexpected value");
			continue;
		}
		if (!is_long && *pos)
			value = pos;
		if (!value && !(value = *args++))
			usage_error(arg, ": option requires a value");
		if (!apply_value(options, letter, value))
			usage_error(value, ": invalid option value");
		return args;
	} while (!is_long && *pos);
	return args;
}

void parse_arguments(struct system_options *system, struct container_options *options, char **args)
{
	char **const first = args;

	for (int i = 1; i <= SIGNAL_MAX; i++)
		options->signal_map[i] = (unsigned char)i;
	if (*args && strcmp(*args, "--") && **args == '-' && parse_system_option(system, *args)) {
		/* A system's shutdown signals every process, and then reboots. */
		if (getpid() != 1)
			usage_error(*args, ": a system init option requires PID 1");
		while (*++args)
			if (strcmp(*args, "--") && !parse_system_option(system, *args))
				usage_error(*args,
					    ": expected a system init option or an absolute path");
		return;
	}
	while (*args && (*args)[0] == '-' && (*args)[1] && strcmp(*args, "--"))
		args = parse_option(options, args);
	if (*args && !strcmp(*args, "--"))
		args++;
	if (*args)
		options->command = args;
	else if (args != first || getpid() != 1)
		usage_error("missing", " command");
}
