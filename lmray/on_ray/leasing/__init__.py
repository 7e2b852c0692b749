"""What a job holds, and which of its workers others may take."""
