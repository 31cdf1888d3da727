"""The names of a background job's files that other packages read too."""

JOB_LOCK_FILE = "job.lock"
JOB_OUTPUT_FILE = "job.txt"
