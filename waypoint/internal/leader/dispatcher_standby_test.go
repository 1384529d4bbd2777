package leader

import "github.com/posthouse/posthouse/router/model"

var singleActive = model.Limits{MaxActiveConsumers: 1}
