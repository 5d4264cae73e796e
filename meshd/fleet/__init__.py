"""All shops on one page: the server which only listens to them, and their list."""
