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
	"for --on-crash, --deadline, --console, --roots and --busybox-signals.\n";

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
static char *after(char *text, const char *start)
{
	while (*start)
		if (*text++ != *start++)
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
static int whole_number(char *text, int max)
{
	char *end;
	const int value = read_number(text, &end);

	return *end || value > max ? -1 : value;
}

/* Parse a signal number or name, with an optional SIG prefix. Returns -1 if it is invalid. */
static int signal_of(char *text)
{
	char *const name = after(text, "SIG") ? text + 3 : text;

	for (int i = 1; i < (int)(sizeof signal_names / sizeof *signal_names); i++)
		if (signal_names[i] && !strcmp(name, signal_names[i]))
			return i;
	return whole_number(text, SIGNAL_MAX);
}

/* Parse a duration into milliseconds. Returns -1 if it is invalid. */
static int64_t time_of(char *text)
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
		if (!after(*envp, "BOOT_IMAGE="))
			*kept++ = *envp;
	*kept = NULL;
}

int take_machine_word(struct machine_options *options, char *word)
{
	static const char *const crashes[] = {
		[LOWSUPER_INIT_CRASH_SHELL] = "shell",
		[LOWSUPER_INIT_CRASH_REBOOT] = "reboot",
		[LOWSUPER_INIT_CRASH_HOLD] = "hold",
	};
	char *value;

	if (*word == '/') {
		options->program = word;
		return 1;
	}
	if (!strcmp(word, "--busybox-signals")) {
		options->busybox_signals = 1;
		return 1;
	}
	if (after(word, "--roots=")) {
		options->roots = word;
		return 1;
	}
	if ((value = after(word, "--console="))) {
		options->console = value;
		return 1;
	}
	if ((value = after(word, "--deadline="))) {
		const int seconds = whole_number(value, INT32_MAX / 1000);

		if (seconds > 0)
			options->deadline_ms = (int64_t)seconds * 1000;
		return seconds > 0;
	}
	if ((value = after(word, "--on-crash=")))
		for (int i = 0; i < (int)(sizeof crashes / sizeof *crashes); i++)
			if (!strcmp(value, crashes[i])) {
				options->on_crash = i;
				return 1;
			}
	return 0;
}

/* log_line() is unsuitable here: it truncates long text and drops it if the pipe is full. */
static _Noreturn void show(const char *text)
{
	size_t size = 0;

	while (text[size])
		size++;
	_exit(write(STDOUT_FILENO, text, size) < 0);
}

static _Noreturn void refuse(const char *word, const char *why)
{
	say(STDERR_FILENO, word, why, NULL);
	say(STDERR_FILENO, "usage: lowsuper-init [OPTION...] [--] COMMAND [ARGUMENT...], or --help", NULL);
	_exit(125);
}

static int take_rewrite(struct command_options *options, char *value)
{
	char *second = value;
	int from, to;

	while (*second && *second != ':')
		second++;
	if (!*second)
		return 0;
	*second = '\0';
	from = signal_of(value);
	to = signal_of(second + 1);
	*second = ':';
	if (from <= 0 || to < 0)
		return 0;
	options->passed_as[from] = (unsigned char)to;
	return 1;
}

/* Apply an option that takes a value. Returns 0 if the value is invalid. */
static int take_value(struct command_options *options, char letter, char *value)
{
	if (letter == 'r')
		return take_rewrite(options, value);
	if (letter == 'p') {
		options->death_signal = signal_of(value);
		return options->death_signal > 0;
	}
	if (letter == 'e') {
		const int code = whole_number(value, 255);

		if (code >= 0)
			options->is_success[code] = 1;
		return code >= 0;
	}
	options->grace_ms = time_of(value);
	return options->grace_ms >= 0;
}

/* Apply an option that takes no value. Returns 0 if the option is unknown. */
static int take_letter(struct command_options *options, char letter)
{
	if (letter == 'h')
		show(help);
	if (letter == 'V')
		show("lowsuper-init " LOWSUPER_VERSION "\n");
	if (letter == 'g' || letter == 'c')
		options->to_group = letter == 'g';
	else if (letter == 'v')
		options->is_verbose = 1;
	else if (letter == 'w')
		options->tells_reaped = 1;
	else
		return letter == 's';
	return 1;
}

/* Map a long option to its letter ('G' for --grace) and set `*value` to any text after "=". */
static char letter_of(char *word, char **value)
{
	static const struct {
		const char *name;
		char letter;
	} names[] = {
		{ "--single-child", 'c' }, { "--rewrite", 'r' }, { "--grace", 'G' },
		{ "--verbose", 'v' },	   { "--help", 'h' },	 { "--version", 'V' },
	};

	for (size_t i = 0; i < sizeof names / sizeof *names; i++) {
		char *const end = after(word, names[i].name);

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
static char **take_options(struct command_options *options, char **words)
{
	char *const word = *words++, *at = word + 1, *value = NULL;
	const int is_long = word[1] == '-';

	do {
		const char letter = is_long ? letter_of(word, &value) : *at++;

		if (!has_value(letter)) {
			if (value || !take_letter(options, letter))
				refuse(word, ": unknown option or unexpected value");
			continue;
		}
		if (!is_long && *at)
			value = at;
		if (!value && !(value = *words++))
			refuse(word, ": option requires a value");
		if (!take_value(options, letter, value))
			refuse(value, ": invalid option value");
		return words;
	} while (!is_long && *at);
	return words;
}

void read_arguments(struct machine_options *machine, struct command_options *options, char **words)
{
	char **const first = words;

	for (int i = 1; i <= SIGNAL_MAX; i++)
		options->passed_as[i] = (unsigned char)i;
	if (*words && strcmp(*words, "--") && **words == '-' && take_machine_word(machine, *words)) {
		while (*++words)
			if (strcmp(*words, "--") && !take_machine_word(machine, *words))
				refuse(*words, ": expected a system init option or an absolute path");
		return;
	}
	while (*words && (*words)[0] == '-' && (*words)[1] && strcmp(*words, "--"))
		words = take_options(options, words);
	if (*words && !strcmp(*words, "--"))
		words++;
	if (*words)
		options->command = words;
	else if (words != first || getpid() != 1)
		refuse("missing", " command");
}
