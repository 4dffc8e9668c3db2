"""`python -m engine`: the same as the program `engine`."""

from engine_cmd.main import main

if __name__ == "__main__":
    main()
