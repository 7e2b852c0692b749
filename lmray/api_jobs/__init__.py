"""The programs that the endpoint's API submits to the queue. Each runs one record of a team as an ordinary job."""
