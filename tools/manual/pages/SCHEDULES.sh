start --data data
block schedules
inline 'combctl schedules show reports nightly'
