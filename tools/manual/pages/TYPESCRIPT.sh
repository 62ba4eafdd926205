for number in 1 2; do omit install "$number" "it installs packages"; done
