/*
 * first: record the start time in microseconds since boot, then execute a Python program.
 */
#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

int main(void)
{
	struct timespec now;
	FILE *file;

	clock_gettime(CLOCK_MONOTONIC, &now);
	file = fopen("/first.time", "wx"); /* if it is started again the first time counts */
	if (file) {
		fprintf(file, "%lld\n", (long long)now.tv_sec * 1000000 + now.tv_nsec / 1000);
		fclose(file);
	}
	setenv("PYTHONPATH", "/opt/lowsuper", 1);
	setenv("PATH", "/usr/sbin:/usr/bin:/sbin:/bin", 1);
	execl("/usr/bin/python3", "python3", "-B", "/scenario.py", (char *)0);
	return 127;
}
