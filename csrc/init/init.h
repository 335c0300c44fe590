/* Declarations shared by the source files of lowsuper-init. */
#ifndef LOWSUPER_INIT_H
#define LOWSUPER_INIT_H

#include <signal.h>
#include <stdint.h>

#define EXIT_FAILED 125 /* lowsuper-init itself failed */

/* CLOCK_MONOTONIC in milliseconds. */
int64_t now_ms(void);

/* Write a NULL-terminated list of strings as one line. Drops the line rather than block. */
void log_line(int fd, const char *text, ...);

/* Format a decimal number in a static buffer, which the next call overwrites. */
const char *format_number(int64_t number);

/* Describe a wait status in two parts: a phrase, and a number in format_number()'s buffer. */
const char *status_phrase(int status);
const char *status_number(int status);

/*
 * unmount.c: sync and unmount all file systems. This may block forever, so call it in a child
 * process and stop waiting at `until_ms`.
 */
void unmount_all(int64_t until_ms);

/* watchdog.c: feed the watchdog unless `fd` is -1. Errors are logged to `output`. */
void feed_watchdog(int fd, int output);

/* Request a watchdog timeout. Returns the effective timeout in seconds, or 0 if unknown. */
int set_watchdog(int fd, int seconds);

/* Stop the watchdog and close `fd`. Returns -1 if it cannot be stopped and must still be fed. */
int stop_watchdog(int fd);

/* Options for system init mode. `on_crash` is an enum lowsuper_init_crash. */
struct system_options {
	const char *console;
	char *program;			/* path of the master; NULL: search for it */
	char *roots;			/* the argument --roots=RECORD,A,B, or NULL */
	int root;			/* --root: 0 for A, 1 for B, or -1 */
	int busybox_signals, on_crash;
	int64_t start_timeout_ms;	/* 0: no limit; -1: the default */
	int64_t deadline_ms;		/* timeout for the whole shutdown */
};

/* Options for container init mode. */
struct container_options {
	char **command;			/* argv of the command, or NULL if none was given */
	int to_group;			/* forward signals to the command's process group */
	int is_verbose, log_reaped;
	int death_signal;		/* parent-death signal, or 0 */
	int64_t grace_ms;		/* time from SIGTERM to SIGKILL for leftover processes */
	unsigned char is_success[256];	/* exit codes that are mapped to 0 */
	unsigned char signal_map[65];	/* received signal -> forwarded signal; 0: drop */
};

/*
 * roots.c: switch to root file system A or B and execute its lowsuper-init. `arg` is the
 * --roots=RECORD,A,B element of `argv`. Returns only on failure.
 */
void enter_root(char *arg, char **argv, char **envp);

/* enter_root() first runs a root's lowsuper-init with this option. Earlier releases reject it. */
#define PROBE_OPTION "--probe"

/* record.c: the contents of the boot record. Roots are 0 for A and 1 for B. */
struct record {
	int good;			/* the confirmed root */
	enum { UPDATE_NONE, UPDATE_NEW, UPDATE_TRIED, UPDATE_FAILED } update; /* the other root */
	int has_spare;			/* the other root is also marked as confirmed */
	int failures;			/* failed boots of the confirmed root in a row */
	int is_starting;		/* its lowsuper-init has not got as far as the master */
};

/* Returns 0, or -1 with the record of a new system if `fd` is -1 or cannot be read. */
int read_record(int fd, struct record *record);

/* Set the state of the other root, which loses its mark, and sync. Returns 0, or -1 on failure. */
int write_record(int fd, int good, const char *update);

/* Record why a trial boot has failed, unless the master has given a more precise reason. */
void write_reason(int fd, const char *reason);

/* Mark the spare root again if its trial has ended unconfirmed, as after a power cut. */
void restore_spare(int fd);

/* The root that the initramfs has selected. */
struct active_root {
	int which;
	int record;			/* descriptor of the boot record, or -1 */
	int is_trial;			/* unconfirmed, and a reboot returns to a working root */
	int has_failed;			/* the record counts failed boots of this root */
};

/* The following functions access a disk, so the event loop calls them in a child process. */
void open_active_root(struct active_root *root, int which);
void reset_failed_boots(const struct active_root *root);

/* Set or clear `is_starting` for the confirmed root. It is set only if there is a spare root. */
void set_starting(const struct active_root *root, int is_starting);

/* Count a failed boot. The third one in a row, and each further one, selects the other root. */
void count_failed_boot(const struct active_root *root, int output);

/*
 * early.c: start the daemons in the boot plan, if one exists. Call this in the process that is
 * about to execute the master. Returns a descriptor from which the master reads a struct
 * lowsuper_early, or -1. The reason for ignoring a plan is logged to `output`.
 */
int start_early(int output, char **envp);

/*
 * Mount /dev if necessary and add the links that devtmpfs lacks. Python cannot start without
 * /dev/urandom while the kernel's random number generator is unseeded.
 */
void prepare_dev(void);

/*
 * arguments.c: remove GRUB's BOOT_IMAGE variable from the environment. It changes with every kernel
 * update, which would invalidate the boot plan (early.c).
 */
void drop_boot_image(char **envp);

/* Apply the environment variables of container init. Options take precedence. */
void read_container_variables(struct container_options *options, char **envp);

/* arguments.c: parse one argument of system init mode. Returns 0 if it is not recognized. */
int parse_system_option(struct system_options *options, char *arg);

/*
 * Parse the command line when not running as the system's PID 1: either system init options, or
 * container options and a command. Exits after --help and --version, and with status 125 on a usage
 * error.
 */
void parse_arguments(struct system_options *system, struct container_options *options, char **args);

/* command.c: execute argv[0], searching PATH. Returns only on failure, with errno set. */
void exec_command(char *const *argv, char **envp);

/*
 * container.c: run the command as a container init or subreaper, and exit with its status. All
 * signals must be blocked; `mask` is the signal mask for the command.
 */
_Noreturn void run_container(const struct container_options *options, char **envp,
			     const sigset_t *mask);

#endif
