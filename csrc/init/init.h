/*
 * What the files of lowsuper-init share.
 */
#ifndef LOWSUPER_INIT_H
#define LOWSUPER_INIT_H

#include <signal.h>
#include <stdint.h>

/* CLOCK_MONOTONIC in milliseconds. */
int64_t now_ms(void);

/* One short line of these words, up to a NULL. It never waits, and so may be lost. */
void say(int fd, const char *word, ...);

/* For say(): the number in decimal, until the next call. */
const char *digits_of(int64_t number);

/* For say(): how a process has ended by its wait status, and its exit code or signal, as digits_of(). */
const char *verb_of(int status);
const char *cause_of(int status);

/*
 * unmount.c: leave no file system unwritten. What it does may never return: it runs in a process of
 * its own, which is let go at `until_ms`.
 */
void close_file_systems(int64_t until_ms);

/* watchdog.c: feed it, if there is one; what fails is said on `output`. */
void feed_watchdog(int fd, int output);

/* Ask for a time-out; returns the one that the device has now, in seconds, or 0: it does not say. */
int set_watchdog(int fd, int seconds);

/* Stop it and close `fd`; returns -1 if it cannot be stopped: it has to be fed on. */
int stop_watchdog(int fd);

/* Of the init of a machine; on_crash is of enum lowsuper_init_crash. */
struct machine_options {
	const char *console;
	char *program;			/* of the master; NULL: the first there is */
	char *roots;			/* the word --roots=RECORD,A,B; NULL: the root is as it is */
	int busybox_signals, on_crash;
	int64_t deadline_ms;		/* of a whole shutdown */
};

/* Of the first program of a container. */
struct command_options {
	char **command;			/* its words, up to a NULL; NULL: there is none */
	int to_group;			/* signals */
	int is_verbose, tells_reaped;
	int death_signal;		/* for the death of the parent; 0: none */
	int64_t grace_ms;		/* for what the command leaves, before SIGKILL */
	unsigned char is_success[256];	/* exit codes that become 0 */
	unsigned char passed_as[65];	/* signals by signal; 0: it is not passed on */
};

/*
 * roots.c: go on as the lowsuper-init of one of two root file systems: `word` is --roots=RECORD,A,B, one
 * of `argv`. Returns if there is none.
 */
void enter_root(char *word, char **argv, char **envp);

/*
 * early.c: in the process that is about to become the master, at a boot: start the daemons that need
 * not wait for it, if there is a plan for that. Returns a descriptor with a struct lowsuper_early for
 * the master, or -1. What keeps it from that is said on `output`.
 */
int start_early(int output, char **envp);

/*
 * arguments.c: forget the variable by which GRUB tells which kernel it has loaded. No program asks for
 * it, and each new kernel would make the environment another one: see early.c.
 */
void drop_boot_image(char **envp);

/* arguments.c: take a word of the kernel's command line; returns 0 if it means nothing here. */
int take_machine_word(struct machine_options *options, char *word);

/*
 * The same for whoever is not process 1 of a machine: either options of one, or a command with its own.
 * Ends the process with the answer to --help and --version, and with 125 for what it does not know.
 */
void read_arguments(struct machine_options *machine, struct command_options *options, char **words);

/* command.c: execute argv[0], searching PATH. Returns only on failure, with errno set. */
void exec_command(char *const *argv, char **envp);

/*
 * container.c: be the first program of a container, or a subreaper: run the command, and end with its
 * exit code. All signals are blocked; `mask` is the command's.
 */
_Noreturn void run_entry(const struct command_options *options, char **envp, const sigset_t *mask);

#endif
