/* Sets a flag from the environment variable of the same name, so that one verifier serves for all planted bugs. */
#define plant(flag) c_code { now.flag = getenv(#flag) != 0; }
