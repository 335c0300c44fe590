/*
 * lowsuper-init: process 1 of a machine. See lowsuper-init(8).
 *
 * It must not end, and nothing may stop it for long: it waits in poll() only, allocates nothing,
 * and leaves what can hang to children. All signals are blocked and come by a descriptor.
 *
 * It keeps the master running. A shutdown goes in phases, none of which can take all of the time:
 * the master stops what it manages; everything else is sent SIGTERM, then SIGKILL; a child sees to
 * the file systems; reboot(2). What is no machine's process 1 is container.c.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/input.h>
#include <poll.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/reboot.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include "common/channel.h"
#include "common/syscalls.h"
#include "init/init.h"
#include "protocol/init_messages.h"

#define CONSOLE "/dev/console"
#define CHANNEL_FD 3			/* of the master */
#define CHANNEL_VARIABLE "LOWSUPER_INIT_FD=3"
#define CHANNEL_BYTES (1 << 20)		/* some 1,300 messages that the master has not read */
#define STACK_BYTES (24 << 10)		/* more than a turn takes */
#define STACK_MADE (256 << 10)		/* more than the kernel makes of it at first */
#define AT_ONCE 1000			/* children or messages, before others get a turn */
#define BUTTONS 4
#define DEATHS_MAX 5			/* of the master, without a complete start */
#define STEADY_MS 10000			/* a master that lived as long is started again at once */
#define DELAY_MAX_MS 30000
#define GRACE_MS 3000			/* at most, for what the master left, and after SIGKILL */
#define FEEDS 4				/* of the watchdog in its time: the master may miss some */
#define HALT_SIGNAL 37			/* SIGRTMIN+3, as glibc counts */

enum phase {
	RUNNING,
	STOPPING,			/* the master was told, and stops everything */
	TERMINATING,			/* the rest was sent SIGTERM */
	KILLING,			/* and SIGKILL */
	CLOSING				/* the file systems: unmount.c */
};

struct init {
	int is_machine;			/* 0: the init of another pid namespace */
	struct machine_options options;
	char **envp;			/* envp[-1] is the channel's, for the master alone */
	sigset_t mask;			/* for what is started */
	int output;			/* the console for messages, or -1 */
	int signals;

	pid_t master, shell, closer;	/* 0 or less: there is none */
	int has_children, has_more;	/* after the last reap; more: to reap at once */
	int channel;			/* to the master, or -1 */
	int wants_shell;		/* the master, once it has ended */
	int is_mended;			/* no master was started since the last shell */
	int deaths;
	int had_master;			/* in this boot: see early.c */
	int64_t started_at, start_at;	/* the last and the next master; 0: none is due */
	int64_t delay_ms;

	int watchdog;			/* -1: none */
	int ping, is_answered;
	int64_t feed_ms, feed_at;	/* at 0: not before the master answers */

	int buttons[BUTTONS];		/* -1: none */
	int next_button, button_kind;

	enum phase phase;
	int kind;			/* enum lowsuper_init_kind, of the shutdown */
	int is_down;			/* the master has done its part of it */
	int64_t deadline_at, phase_until;
};

static int send_master(const struct init *init, int op, int value, int64_t extra)
{
	const struct lowsuper_init_message message = { .op = op, .value = value, .extra = extra };

	return init->channel < 0 ? -1 : lowsuper_send(init->channel, &message, sizeof message, -1);
}

/* From here on the deadline stands in for the master's answers: the watchdog is always fed. */
static void shut_down(struct init *init, int kind)
{
	init->kind = kind;
	if (init->phase == RUNNING) {
		init->phase = STOPPING;
		init->deadline_at = now_ms() + init->options.deadline_ms;
		init->phase_until = init->deadline_at - init->options.deadline_ms / 4;
		init->start_at = 0;
		init->feed_at = now_ms();
	}
	if (init->phase == STOPPING && init->master &&
	    send_master(init, LOWSUPER_INIT_SHUTDOWN, kind, init->phase_until - now_ms()))
		kill(init->master, SIGTERM);
}

static void drop_watchdog(struct init *init)
{
	if (init->watchdog >= 0 && !stop_watchdog(init->watchdog))
		init->watchdog = -1;
}

static void feed_in_time(struct init *init)
{
	init->feed_at = 0;
	if (init->watchdog < 0 || (init->phase == RUNNING && !init->is_answered))
		return;
	feed_watchdog(init->watchdog, init->output);
	init->feed_at = now_ms() + init->feed_ms;
	init->is_answered = 0;
	init->ping = init->ping % INT32_MAX + 1;
	send_master(init, LOWSUPER_INIT_PING, init->ping, 0);
}

/* Neither a halted machine nor one that is slow to switch off may be reset. */
static _Noreturn void finish(struct init *init)
{
	static const unsigned commands[] = { 0, RB_HALT_SYSTEM, RB_POWER_OFF, RB_AUTOBOOT, RB_KEXEC };

	if (init->kind == LOWSUPER_INIT_HALT || init->kind == LOWSUPER_INIT_POWEROFF)
		drop_watchdog(init);
	feed_watchdog(init->watchdog, init->output);
	reboot((int)commands[init->kind]);
	if (init->kind == LOWSUPER_INIT_KEXEC) {
		say(init->output, "no kernel is loaded for kexec: plain reboot", NULL);
		reboot(RB_AUTOBOOT);
	}
	while (init->is_machine)
		poll(NULL, 0, -1);
	_exit(0); /* a container that may not reboot */
}

/* Everything else is dead: if there is no memory for a process now, there is soon. */
static void start_closing(struct init *init)
{
	init->phase = CLOSING;
	init->phase_until = init->deadline_at;
	/* File systems of a container may be the host's, and go with the container. */
	if (!init->is_machine)
		return;
	while ((init->closer = fork()) < 0 && now_ms() < init->deadline_at)
		poll(NULL, 0, 50);
	if (init->closer == 0) {
		close_file_systems(init->deadline_at);
		_exit(0);
	}
}

static int is_phase_over(const struct init *init)
{
	if (init->phase == RUNNING)
		return 0;
	if (now_ms() >= init->phase_until)
		return 1;
	if (init->phase == STOPPING)
		return init->is_down || !init->master;
	return init->phase == CLOSING ? init->closer <= 0 : !init->has_children;
}

/* kill(-1) is everyone in our pid namespace: main() made sure that we are its init. */
static void end_phase(struct init *init)
{
	int64_t share_ms = (init->deadline_at - now_ms()) / 4;

	/* Without the master even a database has only this SIGTERM. */
	if (share_ms > GRACE_MS && (init->is_down || init->phase != STOPPING))
		share_ms = GRACE_MS;
	init->phase_until = now_ms() + share_ms;
	switch (init->phase) {
	case STOPPING:
		init->phase = TERMINATING;
		kill(-1, SIGTERM);
		kill(-1, SIGCONT);
		if (init->shell > 0)
			kill(-init->shell, SIGHUP); /* it ignores SIGTERM */
		break;
	case TERMINATING:
		init->phase = KILLING;
		kill(-1, SIGKILL);
		break;
	case KILLING:
		start_closing(init);
		break;
	default:
		finish(init);
	}
}

/*
 * In a child: the console as its standard input, output and error, and as its terminal. Without
 * O_NONBLOCK a serial line that has no carrier would keep it in open().
 */
static void take_console(const struct init *init)
{
	const int fd = open(init->options.console, O_RDWR | O_NONBLOCK | O_NOCTTY | O_CLOEXEC);

	setsid();
	if (fd >= 0) {
		fcntl(fd, F_SETFL, O_RDWR);
		for (int i = 0; i < 3; i++)
			dup2(fd, i);
	}
	sigprocmask(SIG_SETMASK, &init->mask, NULL);
}

static void start_shell(struct init *init)
{
	static char *const argv[] = { "sh", NULL };

	say(init->output, "emergency shell; the master is started again when it ends", NULL);
	init->deaths = 0;
	init->shell = fork();
	if (init->shell == 0) {
		take_console(init);
		ioctl(STDIN_FILENO, TIOCSCTTY, 1);
		execve("/bin/sh", argv, init->envp);
		say(STDERR_FILENO, "/bin/sh: ", strerror(errno), NULL);
		_exit(127);
	}
	if (init->shell < 0)
		init->start_at = now_ms() + DELAY_MAX_MS;
}

/* The master has ended, or could not be started. */
static void lose_master(struct init *init)
{
	init->master = 0;
	if (init->channel >= 0)
		close(init->channel);
	init->channel = -1;
	if (init->phase != RUNNING) {
		init->is_down = 1;
		return;
	}
	if (now_ms() - init->started_at >= STEADY_MS)
		init->delay_ms = 0;
	if (!init->wants_shell && ++init->deaths < DEATHS_MAX) {
		say(init->output, "the master is started again in ms: ", digits_of(init->delay_ms), NULL);
		init->start_at = now_ms() + init->delay_ms;
		init->delay_ms = init->delay_ms ? init->delay_ms * 2 : 1000;
		if (init->delay_ms > DELAY_MAX_MS)
			init->delay_ms = DELAY_MAX_MS;
	} else if (init->wants_shell || init->options.on_crash == LOWSUPER_INIT_CRASH_SHELL) {
		init->wants_shell = 0;
		start_shell(init);
	} else if (init->options.on_crash == LOWSUPER_INIT_CRASH_REBOOT) {
		say(init->output, "the master never came up: reboot", NULL);
		shut_down(init, LOWSUPER_INIT_REBOOT);
	} else {
		say(init->output, "the master never came up: held until a shutdown", NULL);
	}
}

static _Noreturn void run_master(const struct init *init, int channel)
{
	static const char *const places[] = { "/usr/sbin/lowsuper", "/usr/bin/lowsuper",
					      "/usr/local/bin/lowsuper",
					      "/opt/lowsuper/bin/lowsuper" };
	char *const argv[] = { init->options.program ? init->options.program : "lowsuper", "boot", NULL };
	int early;

	take_console(init);
	/* Nothing is left of a master before, and no other one can run. */
	if (init->is_machine && !init->had_master && !init->options.program &&
	    !strcmp(init->options.console, CONSOLE)) {
		early = start_early(STDERR_FILENO, init->envp);
		if (early >= 0)
			send_master(init, LOWSUPER_INIT_EARLY, early, 0);
	}
	if (dup2(channel, CHANNEL_FD) == channel)
		fcntl(channel, F_SETFD, 0);
	for (size_t i = 0; !init->options.program && i < sizeof places / sizeof *places; i++)
		execve(places[i], argv, init->envp - 1);
	exec_command(argv, init->envp - 1);
	say(STDERR_FILENO, "the master, ", argv[0], ": ", strerror(errno), NULL);
	_exit(127);
}

/* A start is a sign of life: the master gets the watchdog's whole time to answer. */
static void start_master(struct init *init)
{
	static const int bytes = CHANNEL_BYTES;
	int ends[2];

	init->start_at = 0;
	init->started_at = now_ms();
	if (init->output < 0)
		init->output = open(init->options.console, O_WRONLY | O_NONBLOCK | O_NOCTTY | O_CLOEXEC);
	if (socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, ends)) {
		say(init->output, "no channel for the master: ", strerror(errno), NULL);
		lose_master(init);
		return;
	}
	setsockopt(ends[0], SOL_SOCKET, SO_SNDBUFFORCE, &bytes, sizeof bytes);
	init->channel = ends[0];
	if (init->is_mended)
		send_master(init, LOWSUPER_INIT_RESUME, 0, 0); /* is there before the master is */
	init->master = fork();
	if (init->master == 0)
		run_master(init, ends[1]);
	close(ends[1]);
	if (init->master < 0) {
		say(init->output, "no process for the master: ", strerror(errno), NULL);
		lose_master(init);
		return;
	}
	init->had_master = 1;
	init->is_mended = 0;
	init->is_answered = 1;
	init->feed_at = now_ms();
}

static int is_kind(int kind)
{
	return kind >= LOWSUPER_INIT_HALT && kind <= LOWSUPER_INIT_KEXEC;
}

/* Without a new descriptor the time-out of the one that an earlier master has sent changes. */
static void take_watchdog(struct init *init, int interval_ms, int64_t timeout_s, int *fd)
{
	int seconds;

	if (*fd >= 0 || interval_ms <= 0)
		drop_watchdog(init);
	if (interval_ms <= 0)
		return;
	if (*fd >= 0 && init->watchdog < 0) {
		init->watchdog = *fd;
		*fd = -1;
	}
	seconds = timeout_s > 0 ? set_watchdog(init->watchdog, (int)timeout_s) : 0;
	init->feed_ms = seconds > 0 ? (int64_t)seconds * 1000 / FEEDS : interval_ms;
	init->feed_at = now_ms();
	init->is_answered = 1;
}

/* The next master sends its buttons again: the oldest make room. */
static void take_button(struct init *init, int kind, int *fd)
{
	int *const place = &init->buttons[init->next_button++ % BUTTONS];

	if (*place >= 0)
		close(*place);
	fcntl(*fd, F_SETFL, O_RDONLY | O_NONBLOCK);
	*place = *fd;
	*fd = -1;
	init->button_kind = kind;
}

/* `fd` came with the message; what is taken is -1 then. */
static void obey(struct init *init, const struct lowsuper_init_message *message, int *fd)
{
	const int value = message->value;

	if (message->op == LOWSUPER_INIT_ALIVE && !value) {
		init->deaths = 0;
	} else if (message->op == LOWSUPER_INIT_ALIVE && value == init->ping) {
		init->is_answered = 1;
		if (!init->feed_at)
			init->feed_at = now_ms(); /* late, but not too late */
	} else if (message->op == LOWSUPER_INIT_CONFIGURE) {
		init->options.on_crash = value < 0 ? init->options.on_crash : value;
		if (message->extra > 0 && message->extra <= INT32_MAX)
			init->options.deadline_ms = message->extra;
	} else if (message->op == LOWSUPER_INIT_WATCHDOG) {
		take_watchdog(init, value, message->extra, fd);
	} else if (message->op == LOWSUPER_INIT_BUTTON && *fd >= 0 && is_kind(value)) {
		take_button(init, value, fd);
	} else if (message->op == LOWSUPER_INIT_DOWN && is_kind(value)) {
		shut_down(init, value);
		init->is_down = 1;
	} else if (message->op == LOWSUPER_INIT_SHELL) {
		init->wants_shell = 1;
	}
}

static void read_channel(struct init *init)
{
	struct lowsuper_init_message message;

	for (int i = 0; i < AT_ONCE && init->channel >= 0; i++) {
		int fd;
		const int size = lowsuper_receive(init->channel, &message, sizeof message, &fd);

		if (size == -EAGAIN)
			return;
		if (size == (int)sizeof message)
			obey(init, &message, &fd);
		if (fd >= 0)
			close(fd);
		if (size > 0)
			continue;
		close(init->channel);
		init->channel = -1;
		/* Race: it closed its end without reading that there is a shutdown. */
		if (init->phase == STOPPING && init->master > 0)
			kill(init->master, SIGTERM);
	}
}

static void read_button(struct init *init, int *fd)
{
	struct input_event event;
	ssize_t size;

	while ((size = read(*fd, &event, sizeof event)) == (ssize_t)sizeof event)
		if (event.type == EV_KEY && event.code == KEY_POWER && event.value == 1)
			shut_down(init, init->button_kind);
	if (size >= 0 || errno != EAGAIN) {
		close(*fd);
		*fd = -1;
	}
}

static void take_child(struct init *init, pid_t pid, int status)
{
	if (pid == init->master) {
		say(init->output, "the master", verb_of(status), cause_of(status),
		    status ? ", and its plain daemons with it" : NULL, NULL);
		read_channel(init); /* what it said last still counts */
		lose_master(init);
	} else if (pid == init->shell) {
		init->shell = 0;
		init->is_mended = 1;
		if (init->phase == RUNNING)
			init->start_at = now_ms() + 1000;
	} else if (pid == init->closer) {
		init->closer = 0;
	} else {
		/* A master that does not read for long does without. */
		send_master(init, LOWSUPER_INIT_REAPED, pid, status);
	}
}

static void reap(struct init *init)
{
	int status;
	pid_t pid = 1;

	for (int i = 0; i < AT_ONCE && pid > 0; i++) {
		pid = waitpid(-1, &status, WNOHANG | __WALL);
		if (pid > 0)
			take_child(init, pid, status);
	}
	init->has_more = pid > 0;
	init->has_children = pid >= 0;
}

static void take_signal(struct init *init, int signo)
{
	const int kind = signo - HALT_SIGNAL + LOWSUPER_INIT_HALT;

	if (signo == SIGINT || signo == SIGTERM) /* SIGINT: ctrl-alt-del, see reboot(2) */
		shut_down(init, LOWSUPER_INIT_REBOOT);
	else if (signo == SIGPWR || (signo == SIGUSR2 && init->options.busybox_signals))
		shut_down(init, LOWSUPER_INIT_POWEROFF);
	else if (signo == SIGUSR1 && init->options.busybox_signals)
		shut_down(init, LOWSUPER_INIT_HALT);
	else if (is_kind(kind))
		shut_down(init, kind);
	else if (signo == SIGHUP && init->master)
		kill(init->master, signo);
}

/* Opened here, since there may not have been the memory for it before. */
static void read_signals(struct init *init)
{
	struct signalfd_siginfo info;
	sigset_t all;

	if (init->signals < 0) {
		fill_signal_set(&all);
		init->signals = signalfd(-1, &all, SFD_CLOEXEC | SFD_NONBLOCK);
	}
	while (read(init->signals, &info, sizeof info) == (ssize_t)sizeof info)
		take_signal(init, (int)info.ssi_signo);
}

static int next_timeout(const struct init *init)
{
	const int64_t times[] = { init->start_at, init->feed_at, init->phase_until };
	const int64_t now = now_ms();
	int64_t next = now + (init->signals < 0 ? 1000 : INT32_MAX);

	for (size_t i = 0; i < sizeof times / sizeof *times; i++)
		if (times[i] && times[i] < next)
			next = times[i];
	return init->has_more || next <= now ? 0 : (int)(next - now);
}

static void turn(struct init *init)
{
	struct pollfd polled[2 + BUTTONS] = { { .fd = init->signals, .events = POLLIN },
					      { .fd = init->channel, .events = POLLIN } };

	for (int i = 0; i < BUTTONS; i++)
		polled[2 + i] = (struct pollfd){ .fd = init->buttons[i], .events = POLLIN };
	poll(polled, 2 + BUTTONS, next_timeout(init));
	for (int i = 0; i < BUTTONS; i++)
		if (polled[2 + i].revents)
			read_button(init, &init->buttons[i]);
	read_signals(init);
	read_channel(init);
	reap(init);
	if (init->start_at && now_ms() >= init->start_at)
		start_master(init);
	if (init->feed_at && now_ms() >= init->feed_at)
		feed_in_time(init);
	while (is_phase_over(init))
		end_phase(init);
}

/*
 * Lock what there is, so that neither a lack of memory nor a dead disk can stop us: but not the 128
 * kB of stack that nobody uses. A child that needs more of it gets that.
 */
static int lock_memory(void)
{
	const uintptr_t used = (uintptr_t)__builtin_frame_address(0) - STACK_BYTES;

	munmap((void *)((used & -(uintptr_t)4096) - STACK_MADE), STACK_MADE);
	return mlockall(MCL_CURRENT);
}

/*
 * Only process 1 may switch ctrl-alt-del off, and only that of the machine itself: in another pid
 * namespace reboot(2) refuses. The kernel also hands over words of its command line that it does not
 * know: they are no error. The channel's variable goes into the place behind the last argument, which
 * is just before the environment.
 */
int main(int argc, char **argv)
{
	struct init init = {
		.options = { .console = CONSOLE, .deadline_ms = 60000 },
		.envp = argv + argc + 1,
		.output = -1,
		.signals = -1,
		.channel = -1,
		.watchdog = -1,
		.buttons = { -1, -1, -1, -1 },
	};
	struct command_options command = { .grace_ms = GRACE_MS };
	int fd;
	sigset_t all;

	fill_signal_set(&all);
	sigprocmask(SIG_SETMASK, &all, &init.mask);
	init.is_machine = getpid() == 1 && !reboot(RB_DISABLE_CAD);
	for (int i = 1; init.is_machine && i < argc; i++)
		take_machine_word(&init.options, argv[i]);
	if (init.is_machine)
		drop_boot_image(init.envp);
	if (init.is_machine && init.options.roots) {
		sigprocmask(SIG_SETMASK, &init.mask, NULL);
		enter_root(init.options.roots, argv, init.envp);
		sigprocmask(SIG_SETMASK, &all, NULL);
	}
	if (!init.is_machine)
		read_arguments(&init.options, &command, argv + 1);
	if (command.command)
		run_entry(&command, init.envp, &init.mask);
	/* No descriptor of ours may be one of the standard ones. */
	do
		fd = open("/", O_PATH | O_CLOEXEC);
	while (fd >= 0 && fd < 3);
	close(fd);
	if (chdir("/") || (init.is_machine && lock_memory()))
		say(STDERR_FILENO, "locked memory: ", strerror(errno), NULL);
	argv[argc] = (char *)(uintptr_t)CHANNEL_VARIABLE;
	init.start_at = now_ms();
	for (;;)
		turn(&init);
}
